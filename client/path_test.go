package client

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestDirectPathBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var d directPath
		if got := d.beginAttempt(false); got != "" {
			t.Errorf("beginAttempt() without an address = %q, want none", got)
		}
		d.recordResult(false)
		d.setAddress("node:7410")
		for _, pause := range []time.Duration{avoidMin, 2 * avoidMin, 4 * avoidMin} {
			if d.beginAttempt(false) == "" {
				t.Fatalf("direct path skipped before the %s backoff began", pause)
			}
			time.Sleep(time.Millisecond)
			d.recordResult(false)
			d.recordResult(false) // the same burst must not extend the backoff
			time.Sleep(pause - time.Millisecond)
			if d.beginAttempt(false) != "" {
				t.Errorf("direct path tried during the %s backoff", pause)
			}
			if d.beginAttempt(true) == "" {
				t.Error("forced attempt was skipped")
			}
			time.Sleep(time.Millisecond)
		}
		d.beginAttempt(false)
		time.Sleep(time.Millisecond)
		d.recordResult(true)
		d.recordResult(false) // a relay happened to be faster
		if d.beginAttempt(false) == "" {
			t.Error("direct path skipped after a success")
		}
		d.beginAttempt(false)
		time.Sleep(time.Millisecond)
		d.recordResult(false)
		d.setAddress("node:7411")
		if d.beginAttempt(false) == "" {
			t.Error("direct path skipped after an address change")
		}
	})
}
