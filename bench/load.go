//go:build linux

package bench

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
)

const (
	// maxConns bounds the connections of a load. Additional workers share them.
	maxConns = 100
	// keySpace is the number of distinct keys, and valueSize the size of a value in
	// bytes.
	keySpace  = 10_000
	valueSize = 256
	// warmUp is how long a load runs before it is measured.
	warmUp = 300 * time.Millisecond
	// callTimeout is a generous bound on one RPC under load.
	callTimeout = 20 * time.Second
	// connectTimeout bounds finding the leader and making all connections.
	connectTimeout = 20 * time.Second
)

// An operation is the type of request that a load sends.
type operation int

const (
	opPut operation = iota
	opGetLinearizable
	opGetStale
)

// A load is a set of workers with one request in flight each.
type load struct {
	op      operation
	workers int
	// spread sends requests to all servers instead of only the leader.
	spread   bool
	duration time.Duration
}

// A sample is one measurement of a load.
type sample struct {
	perSecond float64
	p50, p99  time.Duration
	// cpu is the servers' CPU time per 10,000 operations.
	cpu time.Duration
}

// run applies the load to st and measures it.
func (l load) run(ctx context.Context, st *store) (sample, error) {
	fail := func(err error) (sample, error) { return sample{}, fmt.Errorf("load on %s: %w", st.name, err) }
	conns, err := l.connect(ctx, st)
	defer func() {
		for _, cc := range conns {
			_ = cc.Close() // fails only if already closed
		}
	}()
	if err != nil {
		return fail(err)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	m := newMeter(l.workers)
	var wg sync.WaitGroup
	for w := range l.workers {
		wg.Go(func() {
			if err := l.runWorker(ctx, st, conns, w, m); err != nil && !m.stopped.Load() {
				cancel(err)
			}
		})
	}
	sampled, err := l.measure(ctx, st, m)
	m.stopped.Store(true)
	cancel(nil)
	wg.Wait()
	if err != nil {
		return fail(err)
	}
	return sampled, nil
}

// measure waits for the warm-up and then samples for l.duration.
func (l load) measure(ctx context.Context, st *store, m *meter) (sample, error) {
	if err := sleep(ctx, warmUp); err != nil {
		return sample{}, err
	}
	before, err := st.cpu()
	if err != nil {
		return sample{}, err
	}
	start := time.Now()
	m.recording.Store(true)
	if err := sleep(ctx, l.duration); err != nil {
		return sample{}, err
	}
	m.recording.Store(false)
	elapsed := time.Since(start)
	after, err := st.cpu()
	if err != nil {
		return sample{}, err
	}
	return newSample(m.latencies(), elapsed, after-before), nil
}

// newSample describes the calls that ended during elapsed, for which the servers used cpu. It sorts all.
func newSample(all []time.Duration, elapsed, cpu time.Duration) sample {
	if len(all) == 0 {
		// Report a stall as a result: every call took at least this long.
		return sample{p50: elapsed, p99: elapsed}
	}
	slices.Sort(all)
	return sample{
		perSecond: float64(len(all)) / elapsed.Seconds(), p50: all[len(all)/2], p99: all[len(all)*99/100],
		cpu: cpu * 10_000 / time.Duration(len(all)),
	}
}

func sleep(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// connect opens the connections and waits until they are ready. The caller must
// close them, even on error.
func (l load) connect(ctx context.Context, st *store) ([]*grpc.ClientConn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	leader, err := st.leader(ctx)
	if err != nil {
		return nil, err
	}
	n := min(l.workers, maxConns)
	if l.spread {
		n = max(n, numServers)
	}
	var conns []*grpc.ClientConn
	for i := range n {
		at := leader
		if l.spread {
			at = i % numServers
		}
		cc, err := st.dial(at)
		if err != nil {
			return conns, err
		}
		cc.Connect()
		conns = append(conns, cc)
	}
	for _, cc := range conns {
		for s := cc.GetState(); s != connectivity.Ready; s = cc.GetState() {
			if !cc.WaitForStateChange(ctx, s) {
				return conns, fmt.Errorf("connect: a connection is still %s: %w", s, ctx.Err())
			}
		}
	}
	return conns, nil
}

// runWorker sends requests until ctx is done. With l.spread it rotates through the
// connections, so that even a single worker reaches all servers.
func (l load) runWorker(ctx context.Context, st *store, conns []*grpc.ClientConn, w int, m *meter) error {
	value := make([]byte, valueSize)
	for n := 0; ctx.Err() == nil; n++ {
		at := w
		if l.spread {
			at += n
		}
		c := l.call(st, w, n, value)
		start := time.Now()
		err := st.invoke(ctx, conns[at%len(conns)], c, callTimeout)
		if err != nil {
			return fmt.Errorf("%s: %w", c.method, err)
		}
		m.record(w, start)
	}
	return nil
}

// key returns the nth key of worker w. Workers do not share keys until the key
// space wraps.
func (l load) key(w, n int) string {
	return fmt.Sprintf("%08d", (w+n*l.workers)%keySpace)
}

func (l load) call(st *store, w, n int, value []byte) call {
	key := l.key(w, n)
	switch l.op {
	case opGetLinearizable:
		return st.get(key, true)
	case opGetStale:
		return st.get(key, false)
	default:
		return st.put(key, value)
	}
}

// A meter collects the latencies of requests that complete while it is recording.
// Each worker has its own list.
type meter struct {
	recording, stopped atomic.Bool
	lists              []latencyList
}

// latencyList is padded to a cache line to avoid false sharing.
type latencyList struct {
	mu      sync.Mutex
	elapsed []time.Duration // guarded by mu
	_       [32]byte
}

func newMeter(workers int) *meter { return &meter{lists: make([]latencyList, workers)} }

func (m *meter) record(worker int, start time.Time) {
	if !m.recording.Load() {
		return
	}
	l := &m.lists[worker]
	l.mu.Lock()
	l.elapsed = append(l.elapsed, time.Since(start))
	l.mu.Unlock()
}

func (m *meter) latencies() []time.Duration {
	var all []time.Duration
	for i := range m.lists {
		l := &m.lists[i]
		l.mu.Lock()
		all = append(all, l.elapsed...)
		l.mu.Unlock()
	}
	return all
}
