package store

import (
	"testing"
	"time"
)

func TestRetentionSurvivesWrongClock(t *testing.T) {
	const age, year = 24 * time.Hour, 365 * 24 * time.Hour
	start := time.Unix(1_800_000_000, 0)
	var elapsed, skew time.Duration
	c := &retentionClock{origin: start, read: func() (time.Time, time.Duration) { return start.Add(elapsed + skew), elapsed }}
	written := map[string]int64{"early": start.UnixNano(), "misdated": start.Add(year).UnixNano()}
	for _, step := range []struct {
		name            string
		elapsed, skew   time.Duration
		early, misdated bool // expired
	}{
		{name: "ahead", elapsed: time.Minute, skew: 2 * year},
		{name: "behind", elapsed: 2 * time.Minute, skew: -year},
		{name: "corrected", elapsed: 3 * time.Minute},
		{name: "a day later", elapsed: age + time.Second, early: true, misdated: true},
		{name: "a lasting step", elapsed: age + 2*stepProbation, skew: -year},
	} {
		elapsed, skew = step.elapsed, step.skew
		expired := c.expiry(age)
		if early, misdated := expired(written["early"]), expired(written["misdated"]); early != step.early || misdated != step.misdated {
			t.Errorf("%s: expired = %t, %t; want %t, %t", step.name, early, misdated, step.early, step.misdated)
		}
	}
}
