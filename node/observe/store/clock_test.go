package store

import (
	"os"
	"testing"
	"testing/synctest"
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
		{name: "a day later", elapsed: age + time.Second, early: true},
		{name: "a day after the correction", elapsed: age + 3*time.Minute, early: true, misdated: true},
		{name: "a lasting step", elapsed: age + 2*stepProbation, skew: -year},
	} {
		elapsed, skew = step.elapsed, step.skew
		expired := c.expiry(age)
		if early, misdated := expired(written["early"]), expired(written["misdated"]); early != step.early || misdated != step.misdated {
			t.Errorf("%s: expired = %t, %t; want %t, %t", step.name, early, misdated, step.early, step.misdated)
		}
	}
}

func TestRowsWrittenDuringAStepAreKept(t *testing.T) {
	const age, year = 24 * time.Hour, 365 * 24 * time.Hour
	start := time.Unix(1_800_000_000, 0)
	// The clock steps, a block is written, and the clock then stays or returns.
	for _, skews := range [][2]time.Duration{{year, year}, {year, 0}, {-year, -year}, {-year, 0}} {
		elapsed, skew := 2*age, time.Duration(0)
		c := &retentionClock{origin: start, read: func() (time.Time, time.Duration) { return start.Add(elapsed + skew), elapsed }}
		c.now()
		skew = skews[0]
		_, written, _ := c.now()
		skew = skews[1]
		for hours := range 28 {
			elapsed += time.Hour
			if expired := c.expiry(age)(written.UnixNano()); (expired && hours < 23) || (!expired && hours > 25) {
				t.Errorf("skews %v: expired = %t after %d hours", skews, expired, hours+1)
			}
		}
	}
}

func TestStartWithClockAheadKeepsRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := openFixture(t, t.TempDir(), Options{})
		f.write("m", block(0, 1))
		check(t, f.Close())
		check(t, os.Chtimes(f.table("m").path, time.Now(), time.Now())) // the kernel does not have the test's clock
		time.Sleep(365 * 24 * time.Hour)

		f = openFixture(t, f.dir, f.opts)
		f.write("m", block(0, 2))
		time.Sleep(stepProbation - time.Minute)
		f.wantRows("m", 1, 2)
		time.Sleep(2 * time.Minute)
		f.wantRows("m", 2)
	})
}
