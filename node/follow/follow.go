// Package follow replaces a stream on which a node has stopped following the cluster.
package follow

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
)

const (
	// pingChecks is the number of checks, which are a second apart, from one ping to the next.
	pingChecks = 5
	// reportTimeout is how long a stream may go unconfirmed before that is reported. It spans two pings.
	reportTimeout = 12 * time.Second
	// stallTimeout is how long a stream may go unconfirmed. It allows for a server that first catches
	// up and waits out an election.
	stallTimeout = 20 * time.Second
	// hangTimeout is the time without a confirmation after which a canceled stream must have ended.
	hangTimeout = 2 * stallTimeout
)

// stalled has a key for each result of Stalled. Like a panic, a stall is reported for the whole process.
var stalled sync.Map

// Stalled returns the subjects of the streams that no server has confirmed for a while.
func Stalled() (subjects []string) {
	for subject := range stalled.Range {
		subjects = append(subjects, subject.(string))
	}
	slices.Sort(subjects)
	return subjects
}

// Liveness collects the evidence that a stream works. It is safe for concurrent use.
type Liveness struct {
	due       chan struct{}
	confirmed atomic.Bool
}

// Due returns a channel that receives a value whenever the stream should ping its server.
func (l *Liveness) Due() <-chan struct{} { return l.due }

// Confirm records that both ends of the stream are up to date.
func (l *Liveness) Confirm() { l.confirmed.Store(true) }

// Run calls serve, which serves a stream on which the node waits for subject. A healthy connection says
// nothing about the code at either end, so serve must keep confirming the stream. Otherwise its context is
// canceled, and the error makes a pool try another server. If serve does not return even then, the
// hang is in this process, and is reported with [progress.ReportHang].
func Run(ctx context.Context, subject string, serve func(context.Context, *Liveness) error) error {
	errStalled := errs.Errorf(codes.Unavailable, "the stream for %s has made no progress for %s", subject, stallTimeout)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	alive := &Liveness{due: make(chan struct{}, 1)}
	watcher, watching := panics.WithContext(context.WithoutCancel(ctx))
	defer watcher.Stop()
	watcher.Go(func() { alive.watch(watching, subject, func() { cancel(errStalled) }) })
	err := serve(ctx, alive)
	if errors.Is(context.Cause(ctx), errStalled) {
		return errStalled
	}
	return err
}

func (l *Liveness) watch(ctx context.Context, subject string, abort func()) {
	var checks int
	var silent time.Duration
	health.RunClock(ctx, time.Second, func(elapsed time.Duration) {
		checks++
		if checks%pingChecks == 0 && len(l.due) == 0 {
			l.due <- struct{}{}
		}
		silent += elapsed
		confirmed := l.confirmed.Swap(false)
		switch {
		case confirmed:
			silent = 0
			stalled.Delete(subject)
		case silent >= hangTimeout:
			stack := progress.Stacks("node/control.", "node/lease.", "module/deploy.")
			progress.ReportHang("it was blocked while it handled "+subject, stack)
		case silent >= stallTimeout:
			abort()
		case silent >= reportTimeout:
			stalled.Store(subject, true)
		}
	})
}
