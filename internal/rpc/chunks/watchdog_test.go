package chunks

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/errs"
	_ "trivet/test/kit/strict"
)

func TestWatchdogTimesOnlySilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, watchdog := Watch(t.Context(), time.Second)
		defer watchdog.Stop()
		// receive waits for a chunk as gRPC does.
		receive := func(delay time.Duration) error {
			select {
			case <-time.After(delay):
				return watchdog.Heard(nil)
			case <-ctx.Done():
				return watchdog.Heard(status.FromContextError(context.Canceled).Err())
			}
		}
		for i := range 1000 {
			if err := receive(900 * time.Millisecond); err != nil {
				t.Fatalf("chunk %d of a slow transfer: %v", i, err)
			}
		}
		if err := receive(time.Hour); errs.Code(err) != codes.DeadlineExceeded {
			t.Errorf("the chunk of a silent peer: %v, want DeadlineExceeded", err)
		}
	})
}
