package heartbeat_test

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"trivet/node/traffic/heartbeat"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// startMonitor runs a Monitor and counts its heartbeats.
func startMonitor(t *testing.T) (*heartbeat.Monitor, *atomic.Int64) {
	t.Helper()
	h := heartbeat.New(slog.New(slog.DiscardHandler))
	var beats atomic.Int64
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		h.Run(ctx, func() error {
			if beats.Add(1) == 2 {
				return errors.New("transient failure")
			}
			return nil
		})
	}()
	t.Cleanup(func() { cancel(); <-done })
	return h, &beats
}

// countBeats returns the number of heartbeats during the next d.
func countBeats(beats *atomic.Int64, d time.Duration) int64 {
	before := beats.Load()
	time.Sleep(d)
	synctest.Wait()
	return beats.Load() - before
}

func TestBeatsWithoutLoops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, beats := startMonitor(t)
		if got := countBeats(beats, time.Second); got < 9 {
			t.Errorf("got %d heartbeats in a second, want at least 9", got)
		}
	})
}

func TestStalledLoopWithholdsHeartbeat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, beats := startMonitor(t)
		l := h.Register("pod")
		other := h.Register("other pod")
		other.Waiting()
		for range 10 {
			l.Alive()
			if got := countBeats(beats, heartbeat.Interval); got == 0 {
				t.Fatal("no heartbeat while the loop makes progress")
			}
		}
		time.Sleep(heartbeat.StallTimeout) // stall
		synctest.Wait()
		if got := countBeats(beats, time.Second); got != 0 {
			t.Errorf("got %d heartbeats while stalled, want 0", got)
		}
		l.Alive()
		if got := countBeats(beats, heartbeat.StallTimeout); got == 0 {
			t.Error("heartbeats did not resume")
		}
		time.Sleep(time.Second)
		l.Unregister()
		synctest.Wait()
		if got := countBeats(beats, time.Second); got < 9 {
			t.Errorf("got %d heartbeats after Unregister, want at least 9", got)
		}
		other.Alive() // ends the exemption
		time.Sleep(2 * heartbeat.StallTimeout)
		synctest.Wait()
		if got := countBeats(beats, time.Second); got != 0 {
			t.Errorf("got %d heartbeats while the other loop stalled, want 0", got)
		}
	})
}
