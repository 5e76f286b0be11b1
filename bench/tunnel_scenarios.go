package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// openStreams uses openWorkers goroutines and gives up after openTimeout.
	openWorkers, openTimeout = 32, 60 * time.Second
	// stalledReaders is the number of connections that request data and never read
	// it.
	stalledReaders = 32
)

// fairnessCase is the name of the case run by measureFairness.
const fairnessCase = "64 streams over 5 s"

// runScenarios runs the cases that need a fresh tunnel and do not benefit from
// alternating rounds.
func (b *tunnelBench) runScenarios(ctx context.Context) error {
	for _, c := range []struct {
		name string
		run  func(ctx context.Context, name, kind string) error
	}{
		{fairnessCase, b.measureFairness},
		{"stalled readers", b.measureStalled},
		{"relay killed", func(ctx context.Context, name, kind string) error {
			return b.measureRelayLoss(ctx, name, kind, unix.SIGKILL, 1)
		}},
		{"relay stopped", func(ctx context.Context, name, kind string) error {
			return b.measureRelayLoss(ctx, name, kind, unix.SIGSTOP, 3)
		}},
	} {
		if !b.includesCase(c.name) {
			continue
		}
		for _, d := range b.Designs {
			// The direct design has no relay to fail or fill.
			if missingDependency(d) != "" || d == direct && c.name != fairnessCase {
				continue
			}
			if b.Short && !b.explicitDesigns && d != native {
				continue
			}
			b.logf("%s: %s", c.name, d)
			if err := c.run(ctx, c.name, d); err != nil {
				return fmt.Errorf("%s over %s: %w", c.name, d, err)
			}
		}
	}
	return errors.Join(b.runSlowPath(ctx), ctx.Err())
}

// withDesign runs f on a newly started design.
func (b *tunnelBench) withDesign(kind string, spare bool, f func(*design) error) (err error) {
	d, err := b.builder.build(kind, spare)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, d.stop()) }()
	return f(d)
}

// measureFairness measures how evenly saturating streams share the bandwidth.
func (b *tunnelBench) measureFairness(_ context.Context, name, kind string) error {
	window := 5 * time.Second
	if b.Short {
		window /= 5
	}
	return b.withDesign(kind, false, func(d *design) error {
		f, err := bulkLoad{streams: 64, inbound: true}.run(d.entry, b.app, d.cost, window)
		if err != nil {
			return err
		}
		b.res.Add(name+": "+kind, metricFairness, "", []float64{f[metricFairness]})
		if kind == native {
			b.tally.atLeast(name+": slowest vs. fastest", 0.5, round(f[metricFairness]))
		}
		return nil
	})
}

// measureStalled measures how stalled readers affect another stream and the relay's
// memory.
func (b *tunnelBench) measureStalled(_ context.Context, name, kind string) error {
	window := time.Second
	if b.Short {
		window /= 4
	}
	return b.withDesign(kind, false, func(d *design) error {
		var alone, contended, memory []float64
		for range min(b.Rounds, 3) {
			f, err := bulkLoad{streams: 1}.run(d.entry, b.app, d.cost, window)
			if err != nil {
				return err
			}
			before, err := d.relayMemory()
			if err != nil {
				return err
			}
			conns, err := openStreams(d.entry, modeFlood, stalledReaders, openTimeout)
			if err != nil {
				return err
			}
			err = d.awaitIdle(stallTimeout)
			after, err2 := d.relayMemory()
			err = errors.Join(err, err2)
			var g measurement
			if err == nil {
				g, err = bulkLoad{streams: 1}.run(d.entry, b.app, d.cost, window)
			}
			resetAll(conns)
			if err != nil {
				return err
			}
			alone, contended = append(alone, f[metricRate]), append(contended, g[metricRate])
			memory = append(memory, float64(after-before)/stalledReaders/1024)
		}
		b.res.Add(name+", 32, concurrent stream: "+kind, metricRate, "Gbit/s", contended)
		b.res.Compare("alone", contended, alone)
		row := b.res.Add(name+", 32, relay memory per reader: "+kind, "memory", "KiB", memory)
		if kind == native {
			if got, ok := ratioOf(contended, alone); ok {
				b.tally.atLeast(name+": concurrent stream vs. alone", 0.9, got)
			}
			b.tally.atMost(name+": relay KiB per reader", 256, row.Median)
		}
		return nil
	})
}

// openStreams opens up to n streams within timeout. It returns those that it
// opened, even on error.
func openStreams(address string, mode byte, n int, timeout time.Duration) ([]*net.TCPConn, error) {
	var (
		mu    sync.Mutex
		conns []*net.TCPConn
		wg    sync.WaitGroup
		first error
	)
	end := time.Now().Add(timeout)
	for i := range min(n, openWorkers) {
		wg.Go(func() {
			for range (n - i + openWorkers - 1) / openWorkers {
				if time.Now().After(end) {
					return
				}
				conn, err := openStream(address, mode, i)
				mu.Lock()
				if err != nil {
					first = cmp.Or(first, err)
					mu.Unlock()
					return
				}
				conns = append(conns, conn)
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	if len(conns) == 0 && first == nil {
		first = errors.New("no stream could be opened")
	}
	return conns, first
}

// resetAll resets conns, discarding any data in flight.
func resetAll(conns []*net.TCPConn) {
	for _, c := range conns {
		_ = c.SetLinger(0)
		c.Close()
	}
}
