package progress

import (
	"context"
	"testing"
	"testing/synctest"
)

func TestOnlyARunningStretchHoldsUpAdvance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// Some other stretch runs at every check, as in a busy process.
		other := Watch()
		defer func() { other.End() }()
		want := func(state string, advances bool) {
			t.Helper()
			synctest.Wait()
			var got bool
			for range 3 {
				other.End()
				other = Watch()
				got = Advance()
			}
			if got != advances {
				t.Errorf("Advance() with %s = %v, want %v", state, got, advances)
			}
		}
		stretch := Watch()
		want("a running stretch", false)
		stretch.End()
		want("an ended stretch", true)

		ctx, cancel := context.WithCancel(t.Context())
		WatchOverrun(ctx)() // it returns in time
		end := WatchOverrun(ctx)
		want("a wait within its limit", true)
		cancel()
		want("a wait beyond its limit", false)
		end()
		want("a wait that has ended late", true)
	})
}
