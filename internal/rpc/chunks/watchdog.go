package chunks

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// A Watchdog ends a transfer whose peer has fallen silent. The whole transfer has no bound, so that it gets through a
// slow link. Keepalives do not replace it, because a peer may answer them and send nothing else.
type Watchdog struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	timer   *time.Timer
	silence time.Duration
}

// Watch returns a context for a stream, which ends when [Watchdog.Heard] has not been called for the given time.
// The caller must call [Watchdog.Stop].
func Watch(ctx context.Context, silence time.Duration) (context.Context, *Watchdog) {
	w := &Watchdog{silence: silence}
	w.ctx, w.cancel = context.WithCancelCause(ctx)
	w.timer = time.AfterFunc(silence, func() {
		w.cancel(errs.Errorf(codes.DeadlineExceeded, "the peer has been silent for %s", silence))
	})
	return w.ctx, w
}

// Heard records that a call on the stream has returned err. It returns err, or the reason for the stream's end.
func (w *Watchdog) Heard(err error) error {
	if errs.Code(err) == codes.Canceled && w.ctx.Err() != nil {
		return context.Cause(w.ctx)
	}
	w.timer.Reset(w.silence)
	return err
}

// Stop ends the stream.
func (w *Watchdog) Stop() {
	w.timer.Stop()
	w.cancel(nil)
}
