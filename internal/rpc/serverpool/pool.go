package serverpool

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/notify"
)

// Error reasons returned by this package.
const (
	// ReasonNoServer means that no server is reachable.
	ReasonNoServer = "NO_SERVER"
	// ReasonFull means that a server has no room for another node.
	ReasonFull = "SERVER_FULL"
)

// UserAgent begins the user agent of a pool's calls.
const UserAgent = "trivet"

// balancerConns is the number of servers that a pool with one address can use at once.
const balancerConns = 3

// ErrClosed is returned by operations on a closed pool.
var ErrClosed = errs.Errorf(codes.Canceled, "connection pool is closed")

// A Pool manages the connections to the servers of one cluster. It implements
// [grpc.ClientConnInterface] and is safe for concurrent use.
type Pool struct {
	cfg              Config
	servers          []*server
	revision         revisionTracker
	memory           clusterMemory // unless cfg.Learned is set
	failovers, hangs atomic.Uint64
	rtt, accessLease atomic.Int64
	// slowdown is by how much the latest heartbeat interval exceeds that of a small cluster.
	slowdown atomic.Int64

	ctx    context.Context // lifetime of the goroutines in wg
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	current *Conn
	outage  *outage       // nil unless the last round of dials failed
	changed notify.Signal // broadcast by update

	learned        []*server     // see learnedServers; replaced, never modified
	members        []string      // the latest values of MembersKey
	membersChanged notify.Signal // broadcast by learn
}

// New returns a pool that connects in the background. The caller must close it.
func New(cfg Config) (*Pool, error) {
	if len(cfg.Servers) == 0 {
		return nil, errs.New(codes.InvalidArgument, ReasonNoServer, "no server address specified").
			WithHint("specify at least one server as host:port")
	}
	p := &Pool{cfg: cfg.withDefaults()}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	addresses := cfg.Servers
	if len(addresses) == 1 {
		addresses = slices.Repeat(addresses, balancerConns)
	}
	for _, addr := range addresses {
		p.servers = append(p.servers, &server{pool: p, addr: addr})
	}
	p.wg.Go(p.run)
	return p, nil
}

// Close closes all connections, which fails the RPCs in flight, and waits for
// the pool's goroutines. It may be called more than once.
func (p *Pool) Close() {
	p.update(p.cancel)
	for _, s := range slices.Concat(p.servers, p.learnedServers()) {
		s.closeData()
	}
	p.wg.Wait()
}

// Failovers returns how often the pool has lost its current server.
func (p *Pool) Failovers() uint64 { return p.failovers.Load() }

// Hangs returns the number of connections closed because a server stopped responding.
func (p *Pool) Hangs() uint64 { return p.hangs.Load() }

// Addresses returns the configured addresses, starting with the one that was most
// recently current. If that is a learned address, it precedes them.
func (p *Pool) Addresses() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current != nil && p.current.server.learned {
		return slices.Concat([]string{p.current.Address}, p.cfg.Servers)
	}
	first := 0
	if p.current != nil {
		first = slices.Index(p.cfg.Servers, p.current.Address)
	}
	return slices.Concat(p.cfg.Servers[first:], p.cfg.Servers[:first])
}

// Current returns the connection to the current server. If there is none, it
// waits until ctx is done or the outage has lasted for Config.OutageTimeout.
// It does not wait if every server rejects the credentials.
func (p *Pool) Current(ctx context.Context) (*Conn, error) {
	for {
		p.mu.Lock()
		conn, outage, changed := p.current, p.outage, p.changed.Next()
		p.mu.Unlock()
		if p.ctx.Err() != nil {
			return nil, ErrClosed
		}
		if conn != nil && !conn.broken() {
			return conn, nil
		}
		if err := p.awaitChange(ctx, outage, changed); err != nil {
			return nil, err
		}
	}
}

// awaitChange waits until changed is closed or the outage, which may be nil, has lasted too long. It returns an
// error if the caller should give up instead of looking at the pool again.
func (p *Pool) awaitChange(ctx context.Context, outage *outage, changed <-chan struct{}) error {
	var expired <-chan time.Time
	if outage != nil {
		remaining := p.cfg.OutageTimeout - time.Since(outage.since)
		if remaining <= 0 || outage.rejected {
			return outage.err
		}
		expired = time.After(remaining)
	}
	select {
	case <-changed:
	case <-expired:
	case <-ctx.Done():
		if outage != nil {
			return outage.err // says more than the context's error
		}
		return fmt.Errorf("connect to a server at %s: %w", strings.Join(p.Addresses(), ", "), context.Cause(ctx))
	}
	return nil
}

// IsServing reports whether the current server says that it can do its work. If it does not,
// the pool has found none that does.
func (p *Pool) IsServing() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.current != nil && p.current.serving.Load()
}

// Next returns the connection on which to retry after an attempt on prev: that
// of the next reachable server, or prev if there is no other. If prev is nil or
// has failed, Next is equivalent to [Pool.Current].
//
// Most callers should use [Pool.Do] or [Pool.RunStream] instead.
func (p *Pool) Next(ctx context.Context, prev *Conn) (*Conn, error) {
	if prev == nil || prev.broken() {
		return p.Current(ctx)
	}
	var fallback *Conn
	for _, s := range p.rotation(prev.server) {
		if conn := s.tryConnect(ctx); conn != nil && conn != prev && conn.serving.Load() {
			return conn, nil
		} else if conn != nil {
			fallback = cmp.Or(fallback, conn)
		}
	}
	if conn := cmp.Or(p.nextLearned(prev), fallback); conn != nil {
		return conn, nil
	}
	return p.Current(ctx)
}

// namedDialWait is how long Named waits for new connections. It allows for a handshake inside a cluster.
const namedDialWait = 200 * time.Millisecond

// Named returns a connection to the healthy server with the given name, or nil if there is none
// within a short time. It does not change the current server.
func (p *Pool) Named(ctx context.Context, name string) *Conn {
	if conn := p.findConnected(name); conn != nil {
		return conn
	}
	// Only a connection tells which server is behind an address. Dials that outlast ctx serve a later call.
	ctx, cancel := context.WithTimeout(ctx, namedDialWait)
	defer cancel()
	for _, s := range slices.Concat(p.servers, p.learnedServers()) {
		if conn := s.tryConnect(ctx); conn != nil && conn.Server == name {
			break
		}
	}
	return p.findConnected(name)
}

func (p *Pool) findConnected(name string) *Conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range slices.Concat(p.servers, p.learned) {
		if s.connectedToLocked(name) && s.attempt.healthy() {
			return s.attempt.conn
		}
	}
	return nil
}

// rotation returns all servers, starting with the one after last, or with the
// first if last is nil.
func (p *Pool) rotation(last *server) []*server {
	i := slices.Index(p.servers, last) + 1
	return slices.Concat(p.servers[i:], p.servers[:i])
}

// update calls change with p.mu held and wakes all waiters.
func (p *Pool) update(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	p.changed.Broadcast()
}
