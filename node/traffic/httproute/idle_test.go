package httproute

import (
	"errors"
	"io"
	"testing"
	"time"
)

func TestIdleTimeoutIsLearned(t *testing.T) {
	const ms = time.Millisecond
	var timeout IdleTimeout
	now := time.Now()
	for _, step := range []struct {
		closedAfter time.Duration
		// together is set if the connection closes at the same time as the previous one.
		together  bool
		near, far []time.Duration
	}{
		{closedAfter: 20 * ms, far: []time.Duration{0, 20 * ms}},
		{closedAfter: 700 * ms, far: []time.Duration{690 * ms, 2000 * ms}},
		{closedAfter: 700 * ms, together: true, far: []time.Duration{690 * ms, 2000 * ms}},
		{closedAfter: 2010 * ms, far: []time.Duration{1950 * ms}},
		{closedAfter: 2000 * ms, near: []time.Duration{1950 * ms, 2850 * ms}, far: []time.Duration{1850 * ms, time.Minute}},
		{closedAfter: 2500 * ms, near: []time.Duration{1950 * ms}},
		{closedAfter: time.Minute, far: []time.Duration{1950 * ms, time.Minute}},
		{closedAfter: time.Minute, near: []time.Duration{time.Minute - 50*ms}, far: []time.Duration{1950 * ms, 59 * time.Second}},
	} {
		if !step.together {
			now = now.Add(time.Hour)
		}
		timeout.observe(now.Add(-step.closedAfter), now)
		for want, times := range map[bool][]time.Duration{true: step.near, false: step.far} {
			for _, idle := range times {
				if got := timeout.isNear(idle); got != want {
					t.Errorf("after a close at %v, isNear(%v) = %t, want %t", step.closedAfter, idle, got, want)
				}
			}
		}
	}
}

func TestRequestNearIdleTimeoutGetsNewConnection(t *testing.T) {
	f, caller, app := start(t)
	f.idleTimeout.nanoseconds.Store(1)
	// A request that comes before the router has finished with the last response counts as
	// pipelined, and stays on the old connection.
	for {
		caller.send(get)
		if _, err := io.ReadFull(app, make([]byte, len(get))); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatalf("the old connection was not closed: %v", err)
		}
		app.pass(caller, ok)
	}
	f.accept(f.app, get).pass(caller, ok)
}
