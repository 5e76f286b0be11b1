//go:build e2e

package sim

import (
	"strings"
	"testing"
	"time"

	"trivet/test/kit/needs"
)

// A run must not depend on the simulator instance or earlier runs.
func TestDeterminism(t *testing.T) {
	t.Parallel()
	a, b := New(), New()
	hashes := make(map[uint64]bool)
	for _, o := range []Options{{Seed: 1, until: 40 * time.Second}, {Seed: 2, Chaos: 3 * time.Second}} {
		first := a.Run(o)
		b.Run(Options{Seed: 1000, until: 3 * time.Second})
		second := b.Run(o)
		third := b.Run(o)
		for _, r := range []Result{second, third} {
			if r.Hash != first.Hash || r.Counts != first.Counts {
				t.Errorf("seed %d: %x with %v, then %x with %v", o.Seed, first.Hash, &first.Counts, r.Hash, &r.Counts)
			}
		}
		hashes[first.Hash] = true
	}
	if len(hashes) != 2 {
		t.Errorf("got %d distinct runs, want 2", len(hashes))
	}
}

// bugCases lists each bug with a substring of the failure that it must cause.
var bugCases = []struct {
	bug         Bug
	wantFailure string
	within      uint64
	chaos       time.Duration
	until       time.Duration
}{
	{AckEarly, "lost write", 60, time.Minute, 0},
	{NoDedupe, "and again as", 5, time.Minute, 0},
	{LoseHints, "not converged", 20, 10 * time.Second, 0},
	{ExpireEarly, "too early", 5, time.Minute, 0},
	{NoFence, "took effect in term", 100, time.Minute, 0},
	{SkipEvent, "watch", 5, time.Minute, 0},
	{LoseEntry, "another", 20, time.Minute, 0},
	{VoteForOld, "committed", 20, time.Minute, 0},
	{StickyOwner, "its owner is away", 20, 10 * time.Second, 0},
	{SkipLeaderCheck, "a keepalive was answered, too early", 40, 100 * time.Second, 100 * time.Second},
	{LoseCounts, "but its rollout went on", 10, 2 * time.Minute, 0},
	{PassLeadership, "the leader keeps changing", 2, time.Second, 0},
}

func TestInjectedBugsAreDetected(t *testing.T) {
	needs.Proof(t)
	if len(bugCases) != int(numBugs)-1 {
		t.Errorf("bugCases covers %d of %d bugs", len(bugCases), numBugs-1)
	}
	for _, p := range bugCases {
		t.Run(p.bug.String(), func(t *testing.T) {
			t.Parallel()
			sim := New()
			var steps uint64
			for seed := range p.within {
				r := sim.Run(Options{Seed: seed, Inject: p.bug, Chaos: p.chaos, until: p.until})
				steps += r.Steps
				if r.Failure == "" {
					continue
				}
				t.Logf("seed %d, after %d total steps: %s", seed, steps, r.Failure)
				if !strings.Contains(r.Failure, p.wantFailure) {
					t.Errorf("failure does not contain %q", p.wantFailure)
				}
				if len(r.Story) < 2 {
					t.Error("trace is empty")
				}
				return
			}
			t.Errorf("bug not detected in %d seeds (%d steps)", p.within, steps)
		})
	}
}

func TestShrinkPreservesFailure(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	sim := New()
	o := Options{Inject: VoteForOld, Chaos: 20 * time.Second}
	r := sim.Run(o)
	for ; r.Failure == ""; r = sim.Run(o) {
		o.Seed++
		if o.Seed == 20 {
			t.Fatal("no failing seed found")
		}
	}
	small, shrunk := sim.Shrink(o, r)
	if shrunk.Failure == "" || shrunk.Faults > r.Faults {
		t.Errorf("Shrink() of %d faults = %d faults, failure %q; want a failure with no more faults", r.Faults, shrunk.Faults, shrunk.Failure)
	}
	if repeated := sim.Run(small); repeated.Hash != shrunk.Hash {
		t.Error("shrunk run is not reproducible")
	}
}
