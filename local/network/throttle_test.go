package network

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

func TestRepeatedFailureWarnsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shown := 0
		warn := Throttle(func(error) { shown++ })
		fail := func(attempt int) {
			warn(Explain(errs.Errorf(codes.Unavailable, "server-%d does not answer", attempt), "cannot resolve api"))
		}
		for attempt := range 20 {
			fail(attempt)
			time.Sleep(15 * time.Second)
		}
		if shown != 1 {
			t.Errorf("an outage of five minutes caused %d warnings, want 1", shown)
		}
		time.Sleep(RepeatInterval)
		fail(1)
		if shown != 2 {
			t.Errorf("two outages caused %d warnings, want 2", shown)
		}
	})
}
