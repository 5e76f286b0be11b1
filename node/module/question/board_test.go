//go:build linux

package question

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/rows/rowproto"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	modulev1 "trivet/proto/trivet/module/v1"
	_ "trivet/test/kit/strict"
)

// A fakeWorker is a started job.
type fakeWorker struct {
	Running
	job *deploy.Job
	run *Run
	err error
}

func (w *fakeWorker) Err() error          { return w.err }
func (*fakeWorker) Rescope()              {}
func (*fakeWorker) Limitations() []string { return nil }

type fixture struct {
	*Board
	t *testing.T
	// workers has the jobs that have not been stopped. Board.mu guards it.
	workers map[string]*fakeWorker
	desired []*modulev1.Question
}

type workerKey struct{}

func withBoard(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, workers: make(map[string]*fakeWorker)}
		f.Board = NewBoard(Config{
			Start: func(ctx context.Context, _ *modbundle.Bundle, r *Run) (Running, error) {
				w := ctx.Value(workerKey{}).(*fakeWorker)
				w.run = r
				return w, nil
			},
			StartJob: func(j *deploy.Job) func() {
				w := &fakeWorker{job: j}
				f.workers[j.ID] = w
				_, err := j.Start(context.WithValue(t.Context(), workerKey{}, w), nil, nil)
				j.Report(err)
				return func() { delete(f.workers, j.ID) }
			},
		})
		go f.Run(t.Context())
		test(f)
	})
}

// ask adds a question about a namespace, and opens it.
func (f *fixture) ask(module, namespace string) (*Question, func()) {
	f.t.Helper()
	id := fmt.Sprint(len(f.desired))
	f.desired = append(f.desired, &modulev1.Question{Id: id, Module: module, Scope: &modulev1.Scope{Namespaces: []string{namespace}}})
	f.Update(f.desired)
	q, release, err := f.Open(f.t.Context(), id)
	if err != nil {
		f.t.Fatal(err)
	}
	return q, release
}

// onlyWorker returns the worker after d has passed, or nil.
func (f *fixture) onlyWorker(d time.Duration) *fakeWorker {
	f.t.Helper()
	<-time.After(d)
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.workers) > 1 {
		f.t.Fatalf("%d workers run", len(f.workers))
	}
	for _, w := range f.workers {
		return w
	}
	return nil
}

func TestBudgetEndsOnlyTheBusiestQuestion(t *testing.T) {
	withBoard(t, func(f *fixture) {
		quiet, _ := f.ask("snoop", "shop")
		busy, _ := f.ask("snoop", "bank")
		first := f.onlyWorker(0)
		quiet.rows.Add(10)
		busy.rows.Add(100_000)
		first.err = errs.New(codes.ResourceExhausted, instance.ReasonBudget, "over budget")
		first.job.Report(first.err)

		second := f.onlyWorker(2 * time.Second)
		if err := context.Cause(busy.Context()); errs.Reason(err) != rowproto.ReasonQuestionFailed {
			t.Errorf("the busy question has ended with %v", err)
		}
		if running, _, err := quiet.State(); !running || second == first || second.run.Includes("bank", "") || !second.run.Includes("shop", "") {
			t.Errorf("the quiet question has no worker of its own: running %t, %v", running, err)
		}
	})
}

func TestUnreadQuestionStopsWithoutManager(t *testing.T) {
	withBoard(t, func(f *fixture) {
		_, release := f.ask("snoop", "shop")
		if f.onlyWorker(time.Hour) == nil {
			t.Fatal("a question with a reader has stopped")
		}
		release()
		if f.onlyWorker(maxUnread-time.Second) == nil || f.onlyWorker(2*time.Second) != nil {
			t.Errorf("the worker did not stop %v after its reader", maxUnread)
		}
	})
}

func TestLimitOfWorkers(t *testing.T) {
	withBoard(t, func(f *fixture) {
		for i := range maxRuns {
			f.ask(fmt.Sprint("module-", i), "shop")
		}
		refused, _ := f.ask("another", "shop")
		shared, _ := f.ask("module-0", "bank")
		if refused.Context().Err() == nil || shared.Context().Err() != nil {
			t.Errorf("a further module ends with %v, and one that runs with %v", context.Cause(refused.Context()), context.Cause(shared.Context()))
		}
	})
}
