//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"trivet/test/kit/devtest"
)

// writableTargetMillis is the target time from election to first write on a
// populated cluster.
const writableTargetMillis = 200

const firstWriteMetric = "first acknowledged write"

// FailoverOptions configures [Failover].
type FailoverOptions struct {
	// Exe is the trivet binary. The disk mode requires a chaos build.
	Exe string
	// Rounds is the number of failovers per mode.
	Rounds int
	// Modes is a subset of [Modes]. The default is all supported modes.
	Modes []string
	// Dir, if set, holds the servers' data and logs and is kept after the run.
	Dir string
	// Sessions and Intercepts are the numbers of each to create before measuring.
	Sessions, Intercepts int
	// Multiplier is the servers' raftMultiplier, or 0 for the default.
	Multiplier int
	// NoEtcd skips the etcd baseline.
	NoEtcd bool
	// Progress receives a line per round.
	Progress io.Writer
}

// Failover repeatedly fails the leader and measures the time to the first
// acknowledged write. Writes are durable and use gRPC with mutual TLS.
func Failover(ctx context.Context, o FailoverOptions) (res *Result, err error) {
	res = NewResult("failover")
	if o.Dir == "" {
		o.Dir, err = os.MkdirTemp("", "trivet-bench-")
		if err != nil {
			return nil, fmt.Errorf("create temporary directory: %w", err)
		}
		defer os.RemoveAll(o.Dir)
	}
	chosen, err := o.selectModes(res)
	if err != nil {
		return nil, err
	}
	// The simulated network adds latency, so only the modes that need it use it.
	for _, isolated := range []bool{false, true} {
		var modes []failureMode
		for _, m := range chosen {
			if m.isolated == isolated {
				modes = append(modes, m)
			}
		}
		if len(modes) == 0 {
			continue
		}
		if err := runFailoverModes(ctx, o, isolated, modes, res); err != nil {
			return nil, err
		}
	}
	addHungDiskTarget(res)
	return res, nil
}

// addHungDiskTarget compares a hung disk with a partition, if both were measured.
func addHungDiskTarget(res *Result) {
	median := func(desc string) float64 {
		for _, row := range res.Rows {
			if strings.HasPrefix(row.Case, desc+": trivet") && row.Metric == firstWriteMetric {
				return row.Median
			}
		}
		return 0
	}
	if disk, partition := median(diskDesc), median(partitionDesc); disk > 0 && partition > 0 {
		ratio := disk / partition
		res.Targets = append(res.Targets, Target{Name: diskDesc + ", p50", Want: "<= 2 x " + partitionDesc, Got: ratio, Met: ratio <= 2})
	}
}

// selectModes returns the requested modes or, by default, all supported ones.
func (o FailoverOptions) selectModes(res *Result) ([]failureMode, error) {
	if len(o.Modes) > 0 {
		return modesNamed(o.Modes)
	}
	hasHooks, err := devtest.HasBuildTag(o.Exe, "chaos")
	if err != nil {
		return nil, err
	}
	var out []failureMode
	for _, m := range allModes() {
		switch {
		case m.isolated && os.Geteuid() != 0:
			res.Note("skipped mode %s: network namespaces require root", m.name)
		case m.needsHooks && !hasHooks:
			res.Note("skipped mode %s: %s is not from \"make trivet-chaos\"", m.name, filepath.Base(o.Exe))
		default:
			out = append(out, m)
		}
	}
	return out, nil
}

// runFailoverModes starts the stores and runs the given modes on them.
func runFailoverModes(ctx context.Context, o FailoverOptions, isolated bool, modes []failureMode, res *Result) (err error) {
	dir := filepath.Join(o.Dir, "loopback")
	if isolated {
		dir = filepath.Join(o.Dir, "isolated")
	}
	t, err := newTrivet(trivetOptions{exe: o.Exe, dir: filepath.Join(dir, "trivet"), isolated: isolated, multiplier: o.Multiplier})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.close()) }()
	sctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := t.start(sctx); err != nil {
		return err
	}
	var pop *population
	if o.Sessions > 0 {
		if pop, err = populate(ctx, t, o); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, pop.close()) }()
	}
	stores := []*store{&t.store}
	if st, err := o.startEtcd(sctx, dir, isolated, res); err != nil {
		return err
	} else if st != nil {
		defer func() { err = errors.Join(err, st.close()) }()
		stores = append(stores, st)
	}
	for _, m := range modes {
		if m.target == hangTarget {
			m.target *= float64(max(o.Multiplier, 1)) // it is a number of election timeouts
		}
		if err := o.runMode(ctx, m, stores, t, pop, res); err != nil {
			return fmt.Errorf("mode %s: %w", m.name, err)
		}
	}
	return nil
}

// startEtcd starts the etcd baseline. It returns nil if etcd is skipped.
func (o FailoverOptions) startEtcd(ctx context.Context, dir string, isolated bool, res *Result) (*store, error) {
	if o.NoEtcd || o.Sessions > 0 {
		return nil, nil
	}
	exe, version, err := findEtcd(ctx)
	if err != nil {
		res.Note("skipped etcd: %v", err)
		return nil, nil
	}
	sub := filepath.Join(dir, "etcd")
	if err := os.MkdirAll(sub, 0o700); err != nil {
		return nil, fmt.Errorf("create etcd directory: %w", err)
	}
	st, err := newEtcd(etcdOptions{exe: exe, dir: sub, tls: true, isolated: isolated})
	if err != nil {
		return nil, err
	}
	res.Note("etcd %s with default timeouts, %s", version, st.desc)
	if err := st.start(ctx); err != nil {
		return nil, errors.Join(err, st.close())
	}
	return st, nil
}

// runMode runs all rounds of one mode, alternating between the stores.
func (o FailoverOptions) runMode(ctx context.Context, m failureMode, stores []*store, t *trivetStore, pop *population, res *Result) error {
	if m.name == starveMode {
		return o.runStarved(ctx, stores, res)
	}
	rounds := make(map[*store][]failoverSample)
	for n := range o.Rounds {
		for _, st := range stores {
			if m.trivetOnly && st != &t.store {
				continue
			}
			r, err := failoverRound(ctx, m, st, t, pop)
			if err != nil {
				return fmt.Errorf("round %d on %s: %w", n+1, st.name, err)
			}
			rounds[st] = append(rounds[st], r)
			fmt.Fprintf(o.Progress, "%s, round %d of %d, %s: first acknowledged write after %.1f ms\n",
				m.name, n+1, o.Rounds, st.name, r.firstWrite)
		}
	}
	addFailoverRows(m, stores, t, pop, rounds, res)
	return nil
}

func addFailoverRows(m failureMode, stores []*store, t *trivetStore, pop *population, rounds map[*store][]failoverSample, res *Result) {
	values := func(st *store, value func(failoverSample) float64) []float64 { return selectValues(rounds[st], value) }
	for _, st := range stores {
		if len(rounds[st]) == 0 {
			continue
		}
		name := m.desc + ": " + st.name
		if pop != nil {
			name += ", " + pop.desc
		}
		firsts := values(st, func(r failoverSample) float64 { return r.firstWrite })
		row := res.Add(name, firstWriteMetric, "ms", firsts)
		if st == &t.store && len(stores) > 1 {
			res.Compare(etcdTLS, firsts, values(stores[1], func(r failoverSample) float64 { return r.firstWrite }))
		}
		res.Add(name, "first write, p95", "ms", []float64{percentile(firsts, 95)})
		res.Add(name, "election", "ms", values(st, func(r failoverSample) float64 { return r.elected }))
		res.Add(name, "first write at the leader", "ms", values(st, func(r failoverSample) float64 { return r.leaderWrite }))
		open := res.Add(name, "election to first write", "ms", values(st, func(r failoverSample) float64 { return r.electionToWrite }))
		if m.keepsLeader {
			res.Add(name, "slowest write", "ms", values(st, func(r failoverSample) float64 { return r.slowestWrite }))
		}
		if st != &t.store {
			continue
		}
		switch {
		case pop != nil:
			lost := res.Add(name, "sessions and intercepts lost", "", values(st, func(r failoverSample) float64 { return r.lost }))
			res.Targets = append(res.Targets, Target{
				Name: name + ", election to first write, p50", Want: fmt.Sprintf("< %d ms", writableTargetMillis),
				Got: open.Median, Met: open.Median < writableTargetMillis,
			}, Target{Name: name + ", sessions and intercepts lost", Want: "0", Got: lost.Max, Met: lost.Max == 0})
		case m.target > 0:
			res.Targets = append(res.Targets, Target{
				Name: name + ", p50", Want: fmt.Sprintf("< %.0f ms", m.target), Got: row.Median, Met: row.Median < m.target,
			})
		}
	}
}

// selectValues returns one value of each round.
func selectValues(rounds []failoverSample, value func(failoverSample) float64) (values []float64) {
	for _, r := range rounds {
		values = append(values, value(r))
	}
	return values
}
