//go:build linux

package debug

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
)

const (
	// maxJobs limits the number of jobs that one supervisor runs at a time.
	maxJobs = 16
	// supervisorMailbox limits the requests queued for one supervisor.
	supervisorMailbox = 16
)

// A job is the actor of a trace or an image load. Its workers stream the data directly
// to or from the RPC. An error is the result of the RPC; only a panic counts as an
// actor failure. The same value serves every incarnation.
type job interface {
	actor.Behavior[stepDone]
	// result returns the outcome once the actor has stopped. It wraps
	// [actor.ErrStopped] if the job had not finished.
	result() error
}

// stepDone carries the result of a worker to its job.
type stepDone struct{ err error }

// A jobRunner runs jobs of one kind, under a common supervisor.
type jobRunner struct {
	kind       string
	supervisor actor.Ref[startJob]
}

func newJobRunner(parent actor.Parent, kind string, restart actor.RestartPolicy) (jobRunner, error) {
	ref, err := actor.Spawn(parent, actor.Spec[startJob]{
		Name: kind + "s", Kind: kind + "-supervisor", Capacity: supervisorMailbox,
		New: func() actor.Behavior[startJob] { return &jobSupervisor{kind: kind, restart: restart} },
	})
	return jobRunner{kind: kind, supervisor: ref}, err
}

// run runs j and returns its result. After a panic, j restarts as the
// restart policy allows; beyond that, the error wraps [actor.ErrFailed].
//
// Canceling ctx stops the actor, but run always waits for its workers, because
// a gRPC stream must not be used after its handler has returned.
func (r jobRunner) run(ctx context.Context, j job) error {
	ref, err := actor.Ask(context.WithoutCancel(ctx), r.supervisor, func(reply actor.Reply[actor.Ref[stepDone]]) startJob {
		return startJob{job: j, reply: reply}
	})
	if errors.Is(err, actor.ErrFull) {
		return busyError("too many %s requests are queued on this node (limit %d)", r.kind, supervisorMailbox)
	}
	if err != nil {
		return err
	}

	stop := context.AfterFunc(ctx, ref.RequestStop)
	defer stop()
	<-ref.Done()
	if err := ref.Err(); errors.Is(err, actor.ErrFailed) {
		return err
	}
	return j.result()
}

func busyError(format string, args ...any) error {
	return errs.New(codes.ResourceExhausted, ReasonBusy, format, args...).WithHint("retry after other debug calls have finished")
}

// startJob asks a jobSupervisor to spawn an actor for a job.
type startJob struct {
	job   job
	reply actor.Reply[actor.Ref[stepDone]]
}

// jobSupervisor admits jobs and is the parent of their actors.
type jobSupervisor struct {
	kind    string
	restart actor.RestartPolicy
	lastID  int
	running []actor.Ref[stepDone]
}

func (*jobSupervisor) Start(*actor.Ctx[startJob]) error { return nil }

func (s *jobSupervisor) Handle(c *actor.Ctx[startJob], m startJob) error {
	s.running = slices.DeleteFunc(s.running, func(ref actor.Ref[stepDone]) bool { return ref.Err() != nil })
	if len(s.running) >= maxJobs {
		m.reply.Fail(busyError("too many %s requests are running on this node (limit %d)", s.kind, maxJobs))
		return nil
	}
	s.lastID++
	ref, err := actor.Spawn(c, actor.Spec[stepDone]{
		Name: fmt.Sprintf("%s:%d", s.kind, s.lastID), Kind: s.kind, Capacity: 1, Restart: s.restart,
		New: func() actor.Behavior[stepDone] { return m.job },
	})
	if err != nil {
		m.reply.Fail(err)
		return nil
	}
	s.running = append(s.running, ref)
	m.reply.Send(ref)
	return nil
}

func (*jobSupervisor) Stop(*actor.Ctx[startJob], actor.Reason) {}
