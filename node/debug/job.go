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

// A job is a trace or an image load. It streams its data directly to or from the
// RPC and must return soon after ctx is done. An error is the result of the RPC;
// only a panic counts as an actor failure.
type job func(ctx context.Context) error

// A jobRunner runs jobs of one kind, each in its own actor under a common
// supervisor.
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

// run runs j and returns its result. After a panic, j is called again as the
// restart policy allows; beyond that, the error wraps [actor.ErrFailed].
//
// Canceling ctx stops the actor, but run always waits for j to return, because
// a gRPC stream must not be used after its handler has returned.
func (r jobRunner) run(ctx context.Context, j job) error {
	result := make(chan error, 1)
	ref, err := actor.Ask(context.WithoutCancel(ctx), r.supervisor, func(reply actor.Reply[actor.Ref[jobDone]]) startJob {
		return startJob{job: j, result: result, reply: reply}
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
	select {
	case err := <-result:
		return err
	default:
		return ref.Err()
	}
}

func busyError(format string, args ...any) error {
	return errs.New(codes.ResourceExhausted, ReasonBusy, format, args...).WithHint("retry after other debug calls have finished")
}

// startJob asks a jobSupervisor to spawn an actor for a job.
type startJob struct {
	job    job
	result chan<- error
	reply  actor.Reply[actor.Ref[jobDone]]
}

// jobSupervisor admits jobs and is the parent of their actors.
type jobSupervisor struct {
	kind    string
	restart actor.RestartPolicy
	lastID  int
	running []actor.Ref[jobDone]
}

func (*jobSupervisor) Start(*actor.Ctx[startJob]) error { return nil }

func (s *jobSupervisor) Handle(c *actor.Ctx[startJob], m startJob) error {
	s.running = slices.DeleteFunc(s.running, func(ref actor.Ref[jobDone]) bool { return ref.Err() != nil })
	if len(s.running) >= maxJobs {
		m.reply.Fail(busyError("too many %s requests are running on this node (limit %d)", s.kind, maxJobs))
		return nil
	}
	s.lastID++
	ref, err := actor.Spawn(c, actor.Spec[jobDone]{
		Name: fmt.Sprintf("%s:%d", s.kind, s.lastID), Kind: s.kind, Capacity: 1, Restart: s.restart,
		New: func() actor.Behavior[jobDone] { return jobActor{job: m.job, result: m.result} },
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

// jobDone carries the result of a job from the worker to its actor.
type jobDone struct{ err error }

// jobActor runs one job in a worker and stops when the job returns.
type jobActor struct {
	job    job
	result chan<- error // buffered
}

func (a jobActor) Start(c *actor.Ctx[jobDone]) error {
	c.Go("job", func(ctx context.Context) jobDone { return jobDone{a.job(ctx)} })
	return nil
}

func (a jobActor) Handle(c *actor.Ctx[jobDone], m jobDone) error {
	a.result <- m.err
	c.StopSelf()
	return nil
}

func (jobActor) Stop(*actor.Ctx[jobDone], actor.Reason) {}
