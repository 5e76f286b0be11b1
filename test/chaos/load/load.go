//go:build linux

package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/timing/retry"
	"trivet/test/chaos/check"
)

// A Dialer provides connections to the servers.
type Dialer interface {
	// Operator returns an operator connection to a server. Each number has a separate
	// connection.
	Operator(server, number int) *grpc.ClientConn
	// Agent connects to every server as the agent of a pod. done closes the
	// connections.
	Agent(namespace, workload, podUID string) (conns []*grpc.ClientConn, done func(), err error)
}

// Config configures a [Load].
type Config struct {
	Dialer  Dialer
	Servers int
	// Start is the origin of all recorded times.
	Start time.Time
	Seed  uint64
	// Registers, Agents, Intercepts and Watches are the numbers of clients of
	// each kind.
	Registers, Agents, Intercepts, Watches int
	// ThinkTime is the mean pause between a register client's operations.
	ThinkTime time.Duration
	// OnWrite is called with the call and return times of each acknowledged register
	// write. It must not block.
	OnWrite func(called, returned int64)
}

// History holds the observations of all clients.
type History struct {
	Ops      []check.Op
	Repeats  []check.Repeat
	Sessions []check.Session
	Streams  []check.Stream
	Sets     []check.SetStream
	// Unexpected lists errors that no injected fault explains.
	Unexpected []string
	Counts     map[string]Count
}

// Count tallies the outcomes of one kind of operation.
type Count struct {
	OK      int `json:"ok"`
	Refused int `json:"refused"`
	Failed  int `json:"failed"`
	Unknown int `json:"unknown"`
}

// A Load is a set of running clients. It is safe for concurrent use.
type Load struct {
	cfg    Config
	cancel context.CancelFunc
	wg     sync.WaitGroup
	slots  []*slot

	mu   sync.Mutex
	hist History // guarded by mu
}

// Start starts the clients. The caller must call [Load.Stop].
func Start(ctx context.Context, cfg Config) *Load {
	ctx, cancel := context.WithCancel(ctx)
	l := &Load{cfg: cfg, cancel: cancel, hist: History{Counts: make(map[string]Count)}}
	for i := range max(1, (cfg.Registers+1)/2) {
		l.slots = append(l.slots, &slot{number: i, name: fmt.Sprintf("register-%d-0", i)})
	}
	number := 0
	start := func(n int, run func(*worker, context.Context)) {
		for range n {
			w := &worker{
				load: l, number: number, name: fmt.Sprintf("chaos-%x-%d", cfg.Seed, number),
				rnd: rand.New(rand.NewPCG(cfg.Seed, uint64(number))), avoid: make([]time.Time, cfg.Servers),
			}
			number++
			l.wg.Go(func() { run(w, ctx) })
		}
	}
	start(cfg.Registers, (*worker).runRegisters)
	start(cfg.Agents, (*worker).runAgents)
	start(cfg.Intercepts, (*worker).runIntercepts)
	start(cfg.Watches, (*worker).runWatches)
	start(min(cfg.Watches, cfg.Servers), (*worker).runInterceptWatches)
	return l
}

// Stop stops the clients, waits for them and returns their history.
func (l *Load) Stop() History {
	l.cancel()
	l.wg.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.hist
}

// now returns the nanoseconds since Config.Start.
func (l *Load) now() int64 { return int64(time.Since(l.cfg.Start)) }

func (l *Load) record(o check.Op) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.hist.Ops = append(l.hist.Ops, o)
	l.countLocked(string(o.Kind), o.Result)
	if o.Result == check.OK && (o.Kind == check.Put || o.Kind == check.CAS) {
		if l.cfg.OnWrite != nil {
			l.cfg.OnWrite(o.Call, o.Return)
		}
	}
}

func (l *Load) count(kind string, result check.Outcome) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.countLocked(kind, result)
}

func (l *Load) countLocked(kind string, result check.Outcome) {
	c := l.hist.Counts[kind]
	switch result {
	case check.OK:
		c.OK++
	case check.Conflict:
		c.Refused++
	case check.Unknown:
		c.Unknown++
	default:
		c.Failed++
	}
	l.hist.Counts[kind] = c
}

// maxUnexpected bounds History.Unexpected.
const maxUnexpected = 50

func (l *Load) addUnexpected(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.hist.Unexpected) < maxUnexpected {
		l.hist.Unexpected = append(l.hist.Unexpected, fmt.Sprintf(format, args...))
	}
}

func (l *Load) addSession(x check.Session) {
	l.mu.Lock()
	defer l.mu.Unlock()
	x.Heartbeats, x.Gone = slices.Clone(x.Heartbeats), slices.Clone(x.Gone)
	l.hist.Sessions = append(l.hist.Sessions, x)
}

func (l *Load) addStream(x check.Stream) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.hist.Streams = append(l.hist.Streams, x)
}

// worker is one client.
type worker struct {
	load   *Load
	number int
	name   string
	rnd    *rand.Rand
	writes uint64
	// avoid holds, per server, the time until which it is used only as a last resort.
	avoid []time.Time
}

// sleep pauses for d ± 50%. It returns false if ctx is done.
func (w *worker) sleep(ctx context.Context, d time.Duration) bool {
	return retry.Sleep(ctx, d/2+time.Duration(w.rnd.Int64N(int64(d)+1))) == nil
}
