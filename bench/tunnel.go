package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"
)

// TunnelOptions configures [Tunnel].
type TunnelOptions struct {
	// Exe is the trivet binary for the end-to-end cases. Compare, if set, is a second
	// one to measure in the same rounds.
	Exe, Compare string
	// Dir, if set, holds the logs and is kept after the run.
	Dir string
	// Rounds is the number of measurements per case.
	Rounds int
	// Designs selects designs by name, and Cases selects cases by substring. The
	// default is all.
	Designs, Cases []string
	// Short trades accuracy for a shorter run.
	Short bool
	// Profiles, if set, is a directory for CPU profiles of the built-in designs, taken
	// in an extra round.
	Profiles string
	// Progress receives progress messages.
	Progress io.Writer
}

// A tunnelCase is a named load and its metrics.
type tunnelCase struct {
	name string
	load tunnelLoad
	// window is the measurement duration.
	window time.Duration
	// metrics lists the reported metrics, the primary one first.
	metrics []tunnelMetric
}

type tunnelMetric struct{ name, unit string }

// tunnelCases returns the cases that are measured in rounds.
func tunnelCases() []tunnelCase {
	bulkMetrics := []tunnelMetric{{metricRate, "Gbit/s"}, {metricCPUPerGiB, "s/GiB"}, {metricGiBPerCPU, "GiB/s"}, {metricFairness, ""}, {metricAllocated, "%"}}
	latencyMetrics := []tunnelMetric{{metricP50, "us"}, {metricRate, "/s"}}
	const long, quick = 1200 * time.Millisecond, 400 * time.Millisecond
	return []tunnelCase{
		{"bulk in, 1 stream", bulkLoad{streams: 1, inbound: true}, long, bulkMetrics},
		{"bulk out, 1 stream", bulkLoad{streams: 1}, long, bulkMetrics},
		{"bulk in, 64 streams", bulkLoad{streams: 64, inbound: true}, long, bulkMetrics},
		{"bulk out, 64 streams", bulkLoad{streams: 64}, long, bulkMetrics},
		{"64 B round trip, 1 connection", roundTripLoad{conns: 1, size: 64}, quick, latencyMetrics},
		{"64 B round trip, 64 connections", roundTripLoad{conns: 64, size: 64}, quick, latencyMetrics},
		{"4 KiB round trip, 1 connection", roundTripLoad{conns: 1, size: 4 << 10}, quick, latencyMetrics},
		{"4 KiB round trip, 64 connections", roundTripLoad{conns: 64, size: 4 << 10}, quick, latencyMetrics},
		{"connections, 16 at a time", connectLoad{16}, long, []tunnelMetric{{metricRate, "/s"}, {metricCPUPerConn, "us"}}},
	}
}

func allDesigns() []string {
	return []string{native, direct, splicing, grpcTuned, grpcDefault, overSSH, overStunnel}
}

// includesCase reports whether the named case is selected.
func (o TunnelOptions) includesCase(name string) bool {
	return len(o.Cases) == 0 || slices.ContainsFunc(o.Cases, func(w string) bool { return strings.Contains(name, w) })
}

// Tunnel measures intercepts end to end through the trivet binary, and then compares
// the tunnel alone with alternative designs. The load connects to the node end, and
// the application is behind the client end. All designs except native-direct use a
// relay.
func Tunnel(ctx context.Context, o TunnelOptions) (res *Result, err error) {
	if o.Rounds < 1 {
		return nil, fmt.Errorf("invalid number of rounds %d", o.Rounds)
	}
	res = NewResult("tunnel")
	if o.Dir == "" {
		if o.Dir, err = os.MkdirTemp("", "trivet-bench-"); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, os.RemoveAll(o.Dir)) }()
	}
	for _, dir := range []string{o.Dir, o.Profiles} {
		if dir != "" {
			if err := os.MkdirAll(dir, 0o755); err != nil {
				return nil, err
			}
		}
	}
	a, err := newApp(localhost)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, a.close()) }()
	w, err := newDesignBuilder(o.Dir, a.address(), o.Profiles)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, w.close()) }()
	b := &tunnelBench{TunnelOptions: o, app: a, builder: w, res: res, tally: newTunnelTally(), explicitDesigns: len(o.Designs) > 0}
	defer func() { err = errors.Join(err, b.stop()) }()
	for _, c := range tunnelCases() {
		if o.includesCase(c.name) {
			b.tally.cases = append(b.tally.cases, c)
		}
	}
	if err := b.runEndToEnd(ctx); err != nil {
		return nil, err
	}
	if err := b.start(); err != nil {
		return nil, err
	}
	if err := b.runRounds(ctx); err != nil && (ctx.Err() == nil || b.completedRounds == 0) {
		return nil, err
	}
	if err := b.stop(); err != nil {
		return nil, err
	}
	b.tally.addRows(res)
	if ctx.Err() != nil {
		res.Note("interrupted after %d rounds", b.completedRounds)
	} else if err := b.runScenarios(ctx); err != nil {
		return nil, err
	}
	if len(res.Rows) == 0 && len(res.Notes) == 0 {
		return nil, fmt.Errorf("no case matches %q", o.Cases)
	}
	b.tally.addTargets(res)
	return res, nil
}

// tunnelBench holds the state of one Tunnel run.
type tunnelBench struct {
	TunnelOptions
	app             *application
	builder         *designBuilder
	res             *Result
	designs         []*design
	raw             *design
	tally           *tunnelTally
	completedRounds int
	// explicitDesigns is set if the user selected the designs.
	explicitDesigns bool
}

func (b *tunnelBench) logf(format string, args ...any) {
	fmt.Fprintf(b.Progress, format+"\n", args...)
}

func (b *tunnelBench) start() error {
	if len(b.Designs) == 0 {
		b.Designs = allDesigns()
		if b.Short {
			b.Designs = []string{native, splicing}
		}
	}
	b.raw = &design{name: rawTCP, entry: b.app.address()}
	for _, name := range b.Designs {
		if dep := missingDependency(name); dep != "" {
			b.res.Note("skipped %s: %s is not installed", name, dep)
			continue
		}
		if len(b.tally.cases) == 0 {
			continue
		}
		b.logf("start %s", name)
		d, err := b.builder.build(name, false)
		if err != nil {
			return err
		}
		b.designs = append(b.designs, d)
	}
	return nil
}

func (b *tunnelBench) stop() error {
	var err error
	for _, d := range b.designs {
		err = errors.Join(err, d.stop())
	}
	b.designs = nil
	return err
}

// runRounds measures the designs in turn, each between two measurements of raw TCP.
func (b *tunnelBench) runRounds(ctx context.Context) error {
	if b.Profiles != "" {
		if err := b.profile(ctx); err != nil {
			return err
		}
	}
	if len(b.tally.cases) == 0 {
		return nil
	}
	for round := range b.Rounds {
		for _, c := range b.tally.cases {
			before, err := b.measure(ctx, c, b.raw)
			if err != nil {
				return err
			}
			// Rotate the order of the designs between rounds.
			for i := range b.designs {
				d := b.designs[(i+round)%len(b.designs)]
				f, err := b.measure(ctx, c, d)
				if err != nil {
					return err
				}
				after, err := b.measure(ctx, c, b.raw)
				if err != nil {
					return err
				}
				b.tally.add(c.name, d.name, f, mean(before, after))
				before = after
			}
		}
		b.completedRounds++
		b.logf("round %d of %d, load %.1f", round+1, b.Rounds, loadAverage())
	}
	return nil
}

// mean returns the mean of two measurements.
func mean(a, b measurement) measurement {
	out := make(measurement)
	for name := range a {
		out[name] = (a[name] + b[name]) / 2
	}
	return out
}

func (b *tunnelBench) measure(ctx context.Context, c tunnelCase, d *design) (measurement, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	window := c.window
	if b.Short {
		window /= 3
	}
	if d == b.raw {
		window /= 2
	}
	f, err := c.load.run(d.entry, b.app, d.cost, window)
	if x, ok := c.load.(bulkLoad); ok && x.streams > 1 && d != b.raw {
		err = errors.Join(err, d.awaitIdle(flushTimeout)) // drain buffers before the next case
	}
	if err != nil {
		return nil, fmt.Errorf("%s over %s: %w", c.name, d.name, err)
	}
	return f, nil
}

// profile reruns every case with CPU profiling, writing one profile per process.
// These runs are excluded from the results.
func (b *tunnelBench) profile(ctx context.Context) error {
	for _, d := range b.designs {
		if slices.ContainsFunc(d.procs, func(p *tunnelProcess) bool { return p.allocSocket == "" }) {
			continue // the profiling signals would kill third-party programs
		}
		if err := d.profile(true); err != nil {
			return err
		}
		for _, c := range b.tally.cases {
			c.window *= 4
			f, err := b.measure(ctx, c, d)
			if err != nil {
				return err
			}
			b.logf("profiled %s over %s: %s", c.name, d.name, f)
		}
		if err := d.profile(false); err != nil {
			return err
		}
	}
	return nil
}
