//go:build linux

// Package question runs built-in modules for the users who watch them.
//
// Questions with the same module and parameters share a worker, whose scope is the union of theirs. Each
// question has its own queues, so it loses no rows to another's flood or slow reader. Nothing is stored.
//
// A question runs while the manager lists it and somebody reads it, so it also ends on a node that is cut off.
package question

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/notify"
	"trivet/internal/rows/rowproto"
	"trivet/internal/timing/tick"
	"trivet/node/module/deploy"
	modulev1 "trivet/proto/trivet/module/v1"
)

const (
	// maxRuns limits the workers, each of which has the CPU budget of a module. All built-in modules fit.
	maxRuns = 16
	// maxUnread is how long a question runs without a reader, who may be connecting again.
	maxUnread = 15 * time.Second
	// arrivalTimeout is how long a reader waits for its question to reach the node.
	arrivalTimeout = 5 * time.Second
)

var errEnded = errs.New(codes.FailedPrecondition, rowproto.ReasonQuestionEnded, "the question has ended")

// Config configures a [Board].
type Config struct {
	// Load returns a built-in module, or an error if the node may not run it.
	Load func(name string, params map[string]string) (*modbundle.Bundle, error)
	// Start starts a module, whose scope and output are those of r.
	Start func(ctx context.Context, b *modbundle.Bundle, r *Run) (Running, error)
	// StartJob is [deploy.Agent.StartJob].
	StartJob func(*deploy.Job) (stop func())
}

// Running is a started module.
type Running interface {
	deploy.Running
	// Rescope applies a change of the scope.
	Rescope()
	// Limitations returns the warnings that may concern any row.
	Limitations() []string
}

// A Board holds the node's questions. It is safe for concurrent use.
type Board struct {
	cfg Config

	mu        sync.Mutex
	questions map[string]*Question // by ID
	runs      map[string]*Run      // by module and parameters
	started   int                  // the number of runs so far
	changed   notify.Signal
}

// NewBoard returns an empty Board. The caller must call [Board.Run].
func NewBoard(cfg Config) *Board {
	return &Board{cfg: cfg, questions: make(map[string]*Question), runs: make(map[string]*Run)}
}

// Update replaces the questions with those that the manager lists.
func (b *Board) Update(desired []*modulev1.Question) {
	b.mu.Lock()
	defer b.mu.Unlock()
	gone := maps.Clone(b.questions)
	for _, spec := range desired {
		if b.questions[spec.GetId()] == nil {
			b.questions[spec.GetId()] = newQuestion()
		}
		b.questions[spec.GetId()].spec.Store(spec)
		delete(gone, spec.GetId())
	}
	for id, q := range gone {
		q.end(errEnded)
		delete(b.questions, id)
	}
	b.reconcileLocked()
	b.changed.Broadcast()
}

// Open returns a question for a reader, who must call release.
func (b *Board) Open(ctx context.Context, id string) (_ *Question, release func(), _ error) {
	ctx, cancel := context.WithTimeoutCause(ctx, arrivalTimeout, errEnded)
	defer cancel()
	b.mu.Lock()
	defer b.mu.Unlock()
	for b.questions[id] == nil {
		if ctx.Err() != nil {
			return nil, nil, context.Cause(ctx)
		}
		changed := b.changed.Next()
		b.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		b.mu.Lock()
	}
	q := b.questions[id]
	q.readers++
	b.reconcileLocked()
	return q, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		q.readers, q.readAt = q.readers-1, time.Now()
	}, nil
}

// Run stops the questions that have lost their readers, and handles the failures of workers, until ctx is done.
func (b *Board) Run(ctx context.Context) {
	for {
		b.mu.Lock()
		b.reconcileLocked()
		changed, isIdle := b.changed.Next(), len(b.questions) == 0
		b.mu.Unlock()
		var due <-chan time.Time
		if !isIdle {
			due = tick.After(time.Second)
		}
		select {
		case <-changed:
		case <-due:
		case <-ctx.Done():
			return
		}
	}
}

// reconcileLocked gives each active question a run, and stops the other runs.
func (b *Board) reconcileLocked() {
	for key, r := range b.runs {
		if err := r.failure(); err != nil {
			r.endCulprits(err)
			b.stopLocked(key)
		}
	}
	members := make(map[string][]*Question)
	for _, q := range b.questions {
		if q.ended.Err() == nil && (q.readers > 0 || time.Since(q.readAt) < maxUnread) {
			key := fmt.Sprintf("%s %q", q.spec.Load().GetModule(), q.spec.Load().GetParams())
			members[key] = append(members[key], q)
		}
	}
	for key := range b.runs {
		if members[key] == nil {
			b.stopLocked(key)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(members)) {
		b.assignLocked(key, members[key])
	}
}

func (b *Board) stopLocked(key string) {
	b.runs[key].stop()
	b.runs[key].setMembers(nil)
	delete(b.runs, key)
}

// assignLocked makes questions the members of a run, and starts it if necessary.
func (b *Board) assignLocked(key string, questions []*Question) {
	if r := b.runs[key]; r != nil {
		r.setMembers(questions)
		return
	}
	if len(b.runs) >= maxRuns {
		for _, q := range questions {
			q.fail(errs.Errorf(codes.ResourceExhausted, "the node already runs its limit of %d modules that are not deployed", maxRuns).
				WithHint("try again when one has ended; users who set the same parameters share one"))
		}
		return
	}
	r, spec := newRun(), questions[0].spec.Load()
	r.setMembers(questions)
	b.runs[key] = r
	b.started++
	r.stop = b.cfg.StartJob(&deploy.Job{
		ID:   fmt.Sprint(spec.GetModule(), "@", b.started),
		Load: func() (*modbundle.Bundle, error) { return b.cfg.Load(spec.GetModule(), spec.GetParams()) },
		Start: func(ctx context.Context, bundle *modbundle.Bundle, _ *modulev1.Scope) (deploy.Running, error) {
			running, err := b.cfg.Start(ctx, bundle, r)
			if err == nil {
				r.setRunning(running)
			}
			return running, err
		},
		Report: r.report,
	})
}
