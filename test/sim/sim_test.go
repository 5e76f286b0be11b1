//go:build linux

package sim_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/needs"
	"trivet/test/sim"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// enoughSeeds is the number of runs after which every count must be nonzero.
const enoughSeeds = 60

func TestManager(t *testing.T) {
	seeds := needs.Scale(4, enoughSeeds)
	s := sim.Search(sim.Options{Seed: 1}, func(_ sim.Summary, started int) bool { return started < seeds })
	if r := s.Failed; r != nil {
		t.Fatalf("%s\n%s\nTo replay it: make sim SEED=%d", r.Failure, strings.Join(r.Story, "\n"), r.Seed)
	}
	t.Logf("%d runs: %s", s.Runs, &s.Counts)
	if slices.Max(s.Strikes[:]) == 0 {
		t.Errorf("%d runs struck no operation", s.Runs)
	}
	if missing := s.Missing(); s.Runs >= enoughSeeds && len(missing) > 0 {
		t.Errorf("%d runs never exercised: %s", s.Runs, strings.Join(missing, ", "))
	}
}

func TestRunWithoutFaults(t *testing.T) {
	t.Parallel()
	r := sim.New().Run(sim.Options{Seed: 1, Faults: -1, Chaos: 30 * time.Second})
	if r.Failure != "" || r.Counts.Faults != 0 || r.Acked == 0 {
		t.Errorf("Run() = %q, %v; want success with acknowledged writes and no faults", r.Failure, &r.Counts)
	}
}

// With this seed, an entry is committed 41 ms before the time for convergence is up.
func TestLateWriteIsNoFailure(t *testing.T) {
	t.Parallel()
	if r := sim.New().Run(sim.Options{Seed: 546723161}); r.Failure != "" {
		t.Error(r.Failure)
	}
}

// With this seed, a client is late with its keepalive, and then sleeps until the end.
func TestSleepingClientMayLoseItsSession(t *testing.T) {
	t.Parallel()
	if r := sim.New().Run(sim.Options{Seed: 1842228024, Faults: -1}); r.Failure != "" {
		t.Error(r.Failure)
	}
}
