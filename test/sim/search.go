//go:build linux

package sim

import (
	"runtime"
	"sync"
	"time"
)

// Invariants describes what every run checks.
var Invariants = []string{
	"all servers have the same results, events and digest at each revision",
	"each write is applied at most once, and no acknowledged write is lost",
	"configuration writes match a compare-and-set model",
	"commands from a stale term have no effect",
	"no two intercepts conflict",
	"no session expires early, even across a failover",
	"watches deliver events in order and exactly once, across servers and snapshots",
	"a version that failed its wave reaches no other, and no node after its rollback",
	"a fault that all servers share does not keep moving the leadership",
	"after the other faults end, every intercept, session and rollout converges",
	"after all peers are killed, every session expires",
	"no restore, recovery, replacement or old disk lets a denied user in",
	"none of them loses an acknowledged write without saying so",
	"after a strike within an operation, a quorum acknowledges a write within 5 s",
	"a struck operation has happened on all servers or on none, and repeating it completes it",
	"the cluster never goes on at a lower restore epoch than a server has shown",
}

// A Summary adds up the runs of a search.
type Summary struct {
	Runs      int
	Simulated time.Duration
	Counts
	// Failed is the shrunk form of the first run that failed, or nil.
	Failed *Result
}

// Search runs o.Seed and the following seeds on all CPUs, until one fails or more returns false.
// It calls more before each run with the summary so far and the number of runs started, never concurrently.
func Search(o Options, more func(s Summary, started int) bool) (s Summary) {
	var (
		mu      sync.Mutex // guards s and started
		started int
		wg      sync.WaitGroup
	)
	for range runtime.GOMAXPROCS(0) {
		wg.Go(func() {
			sim := New()
			mu.Lock()
			defer mu.Unlock()
			for s.Failed == nil && more(s, started) {
				next := o
				next.Seed += uint64(started)
				started++
				mu.Unlock()
				r := sim.Run(next)
				shrunk := r
				if r.Failure != "" {
					_, shrunk = sim.Shrink(next, r)
				}
				mu.Lock()
				s.Runs, s.Simulated = s.Runs+1, s.Simulated+r.At
				s.Add(r.Counts)
				if r.Failure != "" && s.Failed == nil {
					s.Failed = &shrunk
				}
			}
		})
	}
	wg.Wait()
	return s
}
