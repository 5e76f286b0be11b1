//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"trivet/test/kit/figure"
)

const (
	// strikesPerCluster bounds the keys, bundles and hosts that a cluster collects.
	strikesPerCluster = 12
	// minInsidePercent of the strikes must land inside their operation.
	minInsidePercent = 75
	// countInside is a key of Result.Counts.
	countInside = "strikes inside their operation"
)

// A StrikeResult is the outcome of one strike.
type StrikeResult struct {
	// Seed and Operation determine the strike.
	Seed      uint64 `json:"seed"`
	Operation string `json:"operation"`
	// About names the victims and the moment. It is empty unless the strike landed inside the operation.
	About string `json:"about,omitempty"`
	// Outage is the longest time without an acknowledged write while a quorum was up.
	Outage time.Duration `json:"outageNs"`
	// Violation is nil if all checks passed. Otherwise, the logs are in Dir.
	Violation *Violation `json:"violation,omitempty"`
	Dir       string     `json:"dir,omitempty"`
}

// A campaign shares the strikes of [Strike] among clusters. It is safe for concurrent use.
type campaign struct {
	Options
	kinds    []faultKind
	rootless bool

	mu      sync.Mutex
	claimed int                 // guarded by mu
	extents map[string]readings // guarded by mu; of each operation when it is not struck
	result  Result              // guarded by mu
}

func executeCampaign(ctx context.Context, o Options, kinds []faultKind, rootless bool) (*Result, error) {
	c := &campaign{
		Options: o, kinds: kinds, rootless: rootless, extents: map[string]readings{},
		result: Result{Start: time.Now(), Seed: o.Seed, Dir: o.Dir, Step: "its last strike", Counts: map[string]int{}},
	}
	c.Progress = &sharedWriter{w: o.Progress}
	c.Strikes = max(o.Strikes, len(o.Faults))
	errs := make([]error, o.Clusters)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() { errs[i] = c.work(ctx) })
	}
	wg.Wait()

	res := &c.result
	res.Elapsed = time.Since(res.Start)
	slices.SortFunc(res.Strikes, func(a, b StrikeResult) int { return cmp.Compare(a.Seed, b.Seed) })
	if rootless {
		res.Skipped = map[Need][]string{NeedRoot: {string(cutOff), string(powerOff)}}
	}
	if inside := res.Counts[countInside]; inside*100 < c.Strikes*minInsidePercent {
		res.violate(CheckCoverage, "only %d of %d strikes landed inside their operation", inside, c.Strikes)
	}
	return res, errors.Join(errs...)
}

// claim returns the seed of a strike that nobody has made yet.
func (c *campaign) claim() (seed uint64, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.claimed++
	return c.Seed + uint64(c.claimed-1), c.claimed <= c.Strikes
}

func (c *campaign) kindOf(seed uint64) faultKind { return c.kinds[seed%uint64(len(c.kinds))] }

// work uses up one cluster after another, until no strike is left.
func (c *campaign) work(ctx context.Context) error {
	for seed, ok := c.claim(); ok; seed, ok = c.claim() {
		o := c.Options
		o.Seed, o.Dir = seed, filepath.Join(c.Dir, fmt.Sprint(seed))
		r := newRun(o, c.rootless)
		r.campaign = c
		r.beginStrike(seed)
		if err := cmp.Or(os.Mkdir(o.Dir, 0o700), r.execute(ctx, r.strikeInTurn)); err != nil {
			return err
		}
		c.merge(&r.result)
		if !r.result.Passed() {
			continue
		}
		if err := os.RemoveAll(o.Dir); err != nil {
			return err
		}
	}
	return nil
}

// merge adds the result of a cluster. Its violations count against its last strike.
func (c *campaign) merge(res *Result) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !res.Passed() {
		last := &res.Strikes[len(res.Strikes)-1]
		last.Violation, last.Dir = res.Violations[0], res.Dir
		printTimed(c.Progress, "seed %d FAILED: %.300s", last.Seed, last.Violation)
	}
	c.result.Strikes = append(c.result.Strikes, res.Strikes...)
	c.result.Steps = append(c.result.Steps, res.Steps...)
	c.result.Violations = append(c.result.Violations, res.Violations...)
	for key, n := range res.Counts {
		c.result.Counts[key] += n
	}
}

// extentOf returns the first readings that were recorded for an operation, or zeros.
func (c *campaign) extentOf(operation string) readings {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.extents[operation]
}

// recordExtent keeps the first readings. Later ones come from operations that ended too early to be struck.
func (c *campaign) recordExtent(operation string, extent readings) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.extents[operation] = cmp.Or(c.extents[operation], extent)
}

// A sharedWriter makes w safe for concurrent use.
type sharedWriter struct {
	mu sync.Mutex
	w  io.Writer // guarded by mu
}

func (s *sharedWriter) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.w.Write(p)
}

// printStrikes writes the outages by operation, and then each failure.
func printStrikes(w io.Writer, strikes []StrikeResult) {
	outages := map[string][]time.Duration{}
	for _, s := range strikes {
		if s.About != "" {
			outages[s.Operation] = append(outages[s.Operation], s.Outage)
		}
	}
	table := [][]figure.Cell{figure.Row("Operation", "Strikes inside", "Median outage", "Longest outage")}
	for _, operation := range slices.Sorted(maps.Keys(outages)) {
		sorted := slices.Sorted(slices.Values(outages[operation]))
		median, longest := sorted[len(sorted)/2], sorted[len(sorted)-1]
		table = append(table, figure.Row(operation, figure.Count(len(sorted)), figure.Duration(median), figure.Duration(longest)))
	}
	printTable(w, table)
	for i, s := range strikes {
		if s.Violation != nil {
			fmt.Fprintf(w, "\nStrike %d, seed %d, %s: %s\n  %s\n", i+1, s.Seed, s.Operation, cmp.Or(s.About, "not struck"), s.Violation)
			fmt.Fprintf(w, "  Logs: %s\n  To repeat it: make chaos SUITES=strike FAULTS=%s SEED=%d STRIKES=1\n", s.Dir, s.Operation, s.Seed)
		}
	}
}
