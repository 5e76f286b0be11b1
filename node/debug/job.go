//go:build linux

package debug

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
)

// maxJobs limits the number of jobs of one kind that run at a time.
const maxJobs = 16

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
	kind    actor.Kind
	restart actor.RestartPolicy
	group   *actor.Group
	slots   chan struct{} // semaphore for running jobs
	lastID  atomic.Uint64
}

func newJobRunner(parent actor.Parent, kind actor.Kind, restart actor.RestartPolicy) (*jobRunner, error) {
	group, err := actor.SpawnGroup(parent, string(kind)+"s")
	return &jobRunner{kind: kind, restart: restart, group: group, slots: make(chan struct{}, maxJobs)}, err
}

// run runs j and returns its result. After a panic, j restarts as the
// restart policy allows; beyond that, the error wraps [actor.ErrFailed].
//
// Canceling ctx stops the actor, but run always waits for its workers, because
// a gRPC stream must not be used after its handler has returned.
func (r *jobRunner) run(ctx context.Context, j job) error {
	select {
	case r.slots <- struct{}{}:
		defer func() { <-r.slots }()
	default:
		return busyError("too many %s requests are running on this node (limit %d)", r.kind, maxJobs)
	}
	ref, err := actor.Spawn(r.group, actor.Spec[stepDone]{
		Name: fmt.Sprintf("%s:%d", r.kind, r.lastID.Add(1)), Kind: r.kind, Capacity: 1, Restart: r.restart,
		New: func() actor.Behavior[stepDone] { return j },
	})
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
