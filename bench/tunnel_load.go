package bench

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A measurement maps metric names to their values for one case, design and round.
type measurement map[string]float64

// String formats the metrics without units, which depend on the case.
func (f measurement) String() string {
	var out []string
	for _, name := range slices.Sorted(maps.Keys(f)) {
		out = append(out, fmt.Sprintf("%s %.4g", name, f[name]))
	}
	return strings.Join(out, ", ")
}

// Metric names. Rates are in Gbit/s for bulk transfers and operations per second
// otherwise.
const (
	metricRate       = "rate"
	metricP50        = "p50"
	metricP99        = "p99"
	metricCPUPerGiB  = "CPU"
	metricGiBPerCPU  = "bytes per CPU"
	metricFairness   = "min/max stream"
	metricCPUPerConn = "CPU per connection"
	// metricAllocated is the highest heap allocation of any process, as a percentage
	// of the bytes transferred.
	metricAllocated = "allocated"
)

// A costMeter returns a tunnel's cumulative resource usage.
type costMeter func() (cost, error)

func zeroCost() (cost, error) { return cost{}, nil }

// A tunnelLoad generates the traffic of a case.
type tunnelLoad interface {
	// run loads the tunnel at address and measures it for about window.
	run(address string, a *application, used costMeter, window time.Duration) (measurement, error)
}

// bulkLoad saturates streams in one direction.
type bulkLoad struct {
	from    netHost
	streams int
	// inbound sends data toward the application.
	inbound bool
}

// drainTimeout is how long streams may take to close gracefully before they are
// reset.
const drainTimeout = time.Second

// warmUp returns how long to let buffers fill before measuring. More streams need
// longer.
func (b bulkLoad) warmUp(window time.Duration) time.Duration {
	if b.streams == 1 {
		return window / 4
	}
	return min(2*window, 3*time.Second)
}

func (b bulkLoad) run(address string, a *application, used costMeter, window time.Duration) (f measurement, err error) {
	mode, counts := byte(modeFlood), new([maxStreams]atomic.Uint64)
	if b.inbound {
		mode, counts = modeSink, &a.received
	}
	var conns []*net.TCPConn
	defer func() {
		for _, c := range conns {
			c.Close()
		}
	}()
	for i := range b.streams {
		// Open all streams before transferring, or the later ones would starve.
		conn, err := b.from.openStream(address, mode, i)
		if err != nil {
			return nil, err
		}
		conns = append(conns, conn)
	}
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for i, c := range conns {
		wg.Go(func() {
			if b.inbound {
				flood(c, stop)
				_ = c.CloseWrite()            // a failure shows in the measurement
				_, _ = io.Copy(io.Discard, c) // wait for the application to finish reading
				return
			}
			drain(c, &counts[i])
		})
	}
	time.Sleep(b.warmUp(window))
	before, start := snapshot(counts), time.Now()
	usedBefore, err := used()
	time.Sleep(window)
	usedAfter, err2 := used()
	after, elapsed := snapshot(counts), time.Since(start)
	close(stop)
	for _, c := range conns {
		if !b.inbound {
			err2 = errors.Join(err2, c.CloseWrite())
		}
		// A slow tunnel can take minutes to drain its buffers.
		err2 = errors.Join(err2, c.SetDeadline(time.Now().Add(drainTimeout)), c.SetLinger(0))
	}
	wg.Wait()
	if err := errors.Join(err, err2); err != nil {
		return nil, err
	}
	return bulkMeasurement(before[:b.streams], after[:b.streams], elapsed, usedAfter.since(usedBefore)), nil
}

func snapshot(counts *[maxStreams]atomic.Uint64) (out [maxStreams]uint64) {
	for i := range counts {
		out[i] = counts[i].Load()
	}
	return out
}

// bulkMeasurement computes the metrics from two readings of the per-stream byte
// counts.
func bulkMeasurement(before, after []uint64, elapsed time.Duration, used cost) measurement {
	const gib = 1 << 30
	var moved []float64
	sum := 0.0
	for i := range after {
		moved = append(moved, float64(after[i]-before[i]))
		sum += moved[i]
	}
	f := measurement{metricRate: sum * 8 / 1e9 / elapsed.Seconds()}
	if used.cpu > 0 && sum > 0 {
		f[metricCPUPerGiB], f[metricGiBPerCPU] = used.cpu.Seconds()/(sum/gib), sum/gib/used.cpu.Seconds()
	}
	if len(used.allocated) > 0 && sum > 0 {
		f[metricAllocated] = 100 * float64(slices.Max(used.allocated)) / sum
	}
	if len(moved) > 1 && sum > 0 {
		f[metricFairness] = slices.Min(moved) / slices.Max(moved)
	}
	return f
}

// roundTripLoad sends fixed-size echo requests back to back on each connection.
type roundTripLoad struct {
	from        netHost
	conns, size int
	// onOpen, if not nil, is called once all connections are open.
	onOpen func()
}

func (q roundTripLoad) run(address string, _ *application, _ costMeter, window time.Duration) (measurement, error) {
	elapsed := make([][]float64, q.conns)
	errc := make(chan error, q.conns)
	var conns []*net.TCPConn
	for range q.conns {
		conn, err := q.from.openStream(address, modeEcho, 0)
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		conns = append(conns, conn)
	}
	if q.onOpen != nil {
		q.onOpen()
	}
	counted := time.Now().Add(window / 4)
	end := counted.Add(window)
	for i, c := range conns {
		go func() {
			buf := make([]byte, q.size)
			for {
				start := time.Now()
				if start.After(end) {
					errc <- nil
					return
				}
				_, err := c.Write(buf)
				if err == nil {
					_, err = io.ReadFull(c, buf)
				}
				if err != nil {
					errc <- err
					return
				}
				if now := time.Now(); now.After(counted) {
					elapsed[i] = append(elapsed[i], float64(now.Sub(start))/float64(time.Microsecond))
				}
			}
		}()
	}
	var err error
	for range conns {
		err = errors.Join(err, <-errc)
	}
	all := slices.Concat(elapsed...)
	return measurement{metricRate: float64(len(all)) / window.Seconds(), metricP50: percentile(all, 50), metricP99: percentile(all, 99)}, err
}

// connectLoad repeatedly opens a connection, completes the handshake and closes it.
type connectLoad struct{ dialers int }

func (r connectLoad) run(address string, _ *application, used costMeter, window time.Duration) (measurement, error) {
	var n atomic.Uint64
	errc := make(chan error, r.dialers)
	stop := make(chan struct{})
	for range r.dialers {
		go func() {
			for {
				select {
				case <-stop:
					errc <- nil
					return
				default:
				}
				conn, err := openStream(address, modeEcho, 0)
				if err != nil {
					errc <- err
					return
				}
				n.Add(1)
				conn.Close()
			}
		}()
	}
	time.Sleep(window / 4) // warm up
	before, start := n.Load(), time.Now()
	usedBefore, err := used()
	time.Sleep(window)
	usedAfter, err2 := used()
	opened, elapsed := n.Load()-before, time.Since(start)
	close(stop)
	err = errors.Join(err, err2)
	for range r.dialers {
		err = errors.Join(err, <-errc)
	}
	f := measurement{metricRate: float64(opened) / elapsed.Seconds()}
	if opened > 0 {
		f[metricCPUPerConn] = float64(usedAfter.since(usedBefore).cpu.Microseconds()) / float64(opened)
	}
	return f, err
}
