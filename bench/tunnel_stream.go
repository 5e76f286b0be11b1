//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/internal/timing/retry"
)

// Inbound data flows toward the local process.
const inbound, outbound = modeSink, modeFlood

const (
	// drainTimeout is how long streams may take to close gracefully before they are reset.
	drainTimeout = time.Second
	// stallTime lets the buffers of streams without a reader fill up.
	stallTime = 2 * time.Second
	// quietTimeout bounds the wait for a link to drain.
	quietTimeout = 30 * time.Second
)

// openStreams opens n numbered connections to the application.
func (t *testbed) openStreams(mode byte, n int) (conns []*net.TCPConn, err error) {
	for i := range n {
		conn, err := t.entryHost.openStream(t.entry, mode, i)
		if err != nil {
			resetAll(conns)
			return nil, err
		}
		conns = append(conns, conn)
	}
	return conns, nil
}

// resetAll resets conns, discarding any data in flight.
func resetAll(conns []*net.TCPConn) {
	for _, c := range conns {
		_ = c.SetLinger(0)
		c.Close()
	}
}

// sendBulk saturates streams in one direction.
func sendBulk(streams int, direction byte, window time.Duration) tunnelLoad {
	return func(_ context.Context, t *testbed) (measurement, error) {
		// Open all streams before transferring, or the later ones would starve.
		conns, err := t.openStreams(direction, streams)
		if err != nil {
			return nil, err
		}
		defer resetAll(conns)
		counts := t.app.received[:streams]
		stop := make(chan struct{})
		var wg sync.WaitGroup
		for i, c := range conns {
			wg.Go(func() {
				if direction == inbound {
					flood(c, new(atomic.Uint64), stop)
					_ = c.CloseWrite() // a failure shows in the measurement
				}
				drain(c, &counts[i]) // until the application has finished
			})
		}
		warmUp := window / warmUpFraction
		if streams > 1 {
			warmUp = window // there are more buffers to fill
		}
		time.Sleep(warmUp)
		m, err := t.sampleBulk(counts, window)
		close(stop)
		for _, c := range conns {
			if direction == outbound {
				err = errors.Join(err, c.CloseWrite())
			}
			// A slow tunnel can take minutes to drain its buffers.
			err = errors.Join(err, c.SetDeadline(time.Now().Add(drainTimeout)))
		}
		wg.Wait()
		return m, err
	}
}

// sampleBulk measures the growth of counts during window.
func (t *testbed) sampleBulk(counts []atomic.Uint64, window time.Duration) (measurement, error) {
	moved, start := make([]float64, len(counts)), time.Now()
	for i := range counts {
		counts[i].Store(0)
	}
	before, beforeErr := t.usage()
	time.Sleep(window)
	after, afterErr := t.usage()
	for i := range counts {
		moved[i] = float64(counts[i].Load())
	}
	return bulkMeasurement(moved, time.Since(start), before, after), errors.Join(beforeErr, afterErr)
}

// bulkMeasurement computes the metrics from the bytes that each stream moved between two readings.
func bulkMeasurement(moved []float64, elapsed time.Duration, before, after map[role]roleUsage) measurement {
	const gib = 1 << 30
	sum := 0.0
	for _, n := range moved {
		sum += n
	}
	m := measurement{metricRate: sum * 8 / 1e9 / elapsed.Seconds()}
	m.addCPU(metricCPUPerGiB, time.Second, before, after, sum/gib)
	if len(moved) > 1 && sum > 0 {
		m[metricFairness] = slices.Min(moved) / slices.Max(moved)
	}
	return m
}

// compareWithOneStream measures a lone stream and then many, and adds the ratio of their rates.
func compareWithOneStream(direction byte, window time.Duration) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		alone, err := sendBulk(1, direction, window)(ctx, t)
		if err != nil {
			return nil, err
		}
		m, err := sendBulk(maxStreams, direction, window)(ctx, t)
		if err != nil {
			return nil, err
		}
		if alone[metricRate] == 0 {
			return nil, errors.New("a lone stream made no progress")
		}
		m[metricVersusAlone] = m[metricRate] / alone[metricRate]
		return m, retry.Sleep(ctx, settleTime) // buffers drain before the next measurement
	}
}

// warmUpFraction is the part of a window that precedes it without being measured.
const warmUpFraction = 4

// timeRoundTrips sends echo requests of size bytes back to back on each connection. Its percentiles are in microseconds.
func timeRoundTrips(conns []*net.TCPConn, size int, window time.Duration) (measurement, error) {
	warm := time.Now().Add(window / warmUpFraction)
	end := warm.Add(window)
	micros := make([][]float64, len(conns))
	var g errgroup.Group
	for i, c := range conns {
		g.Go(func() (err error) {
			micros[i], err = repeatRoundTrips(c, size, warm, end)
			return err
		})
	}
	err := g.Wait()
	all := slices.Concat(micros...)
	return measurement{
		metricRate: float64(len(all)) / window.Seconds(),
		metricP50:  percentile(all, 50),
		metricP99:  percentile(all, 99),
	}, err
}

// repeatRoundTrips sends echo requests until end. It returns the microseconds of each that ended after warm,
// even if a later one fails.
func repeatRoundTrips(c *net.TCPConn, size int, warm, end time.Time) (micros []float64, _ error) {
	buf := make([]byte, size)
	for start := time.Now(); start.Before(end); start = time.Now() {
		if _, err := c.Write(buf); err != nil {
			return micros, err
		}
		if _, err := io.ReadFull(c, buf); err != nil {
			return micros, err
		}
		if now := time.Now(); now.After(warm) {
			micros = append(micros, now.Sub(start).Seconds()*1e6)
		}
	}
	return micros, nil
}

// pingBesideBulk measures 64 B round trips while another stream saturates the link.
func pingBesideBulk(direction byte, window time.Duration) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		if err := t.awaitQuietLink(ctx); err != nil {
			return nil, err
		}
		conns, err := t.openStreams(modeEcho, 8) // one would yield too few samples for a p99
		if err != nil {
			return nil, err
		}
		defer resetAll(conns)
		var (
			g    errgroup.Group
			bulk measurement
		)
		g.Go(func() (err error) {
			bulk, err = sendBulk(1, direction, window)(ctx, t)
			return err
		})
		trips, err := timeRoundTrips(conns, 64, window)
		if err := errors.Join(err, g.Wait()); err != nil {
			return nil, err
		}
		return measurement{
			metricP99:      trips[metricP99] / 1000,
			metricP50:      trips[metricP50] / 1000,
			metricBulkRate: bulk[metricRate] * 1000,
		}, nil
	}
}

// awaitQuietLink waits until data buffered by an earlier round has crossed the link.
func (t *testbed) awaitQuietLink(ctx context.Context) error {
	interval := 10 * slowLink.Delay
	ctx, cancel := context.WithTimeout(ctx, quietTimeout)
	defer cancel()
	for last := uint64(0); ; {
		var total uint64
		for _, c := range t.net.Counters() {
			total += c.Bytes
		}
		if float64(total-last) < slowLink.Rate*interval.Seconds()/10 {
			return nil
		}
		last = total
		if err := retry.Sleep(ctx, interval); err != nil {
			return fmt.Errorf("wait for the link to drain: %w", err)
		}
	}
}
