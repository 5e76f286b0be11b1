//go:build linux

// Package proxy implements steal.Backend with ordinary listeners in front of the
// application, for environments where the kernel cannot steer traffic.
//
// It supports only TCP and does not preserve source addresses. All traffic passes
// through the traffic process, so a crash also resets connections that are not
// intercepted.
package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/internal/timing/retry"
	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

// acceptRetryDelay is the pause while the process is out of memory or file descriptors,
// which is also the cause of most errors of Accept.
const acceptRetryDelay = 50 * time.Millisecond

// Backend accepts every connection on its routes. It steals the connections that match an
// armed key and passes all other connections through to the application.
type Backend struct {
	cfg      Config
	listener *proxyListener
	dialer   net.Dialer
	dials    steal.DialQueue
	// watches holds the *Watch of each port number that has one.
	watches sync.Map

	// ctx is canceled by Close.
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
	// accepting tracks the accept loops.
	accepting      sync.WaitGroup
	startAccepting func()

	mu     sync.Mutex
	armed  map[steal.Key]*keyState         // guarded by mu
	conns  map[*net.TCPConn]netip.AddrPort // guarded by mu; original destination of passed-through connections
	closed bool                            // guarded by mu
	// connClosed is signaled when an entry leaves conns.
	connClosed chan struct{}
}

var _ steal.Backend = (*Backend)(nil)

// Counters are the cumulative counts of one or more backends.
type Counters struct {
	// Overflow counts connections that were passed through because the queue was full.
	Overflow atomic.Uint64
	// Refused counts connections that were reset because the application was unreachable.
	Refused atomic.Uint64
}

// New starts a proxy, and takes ownership of the listeners in cfg.
func New(cfg Config) *Backend {
	cfg.Counters = cmp.Or(cfg.Counters, new(Counters))
	cfg.Queue = cmp.Or(cfg.Queue, DefaultQueue)
	p := &Backend{
		cfg:        cfg,
		armed:      map[steal.Key]*keyState{},
		conns:      map[*net.TCPConn]netip.AddrPort{},
		connClosed: make(chan struct{}, 1),
	}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	p.listener = &proxyListener{
		addr:        cfg.Routes[0].Listener.Addr(),
		queue:       make(chan proxied, cfg.Queue),
		done:        make(chan struct{}),
		passThrough: p.passThrough,
	}
	p.startAccepting = sync.OnceFunc(func() {
		for _, r := range cfg.Routes {
			p.accepting.Go(func() { p.acceptLoop(r) })
		}
	})
	if !cfg.DeferAccept {
		p.startAccepting()
	}
	return p
}

// Name implements steal.Backend.
func (p *Backend) Name() string { return steal.NameProxy }

// Listener implements steal.Backend.
func (p *Backend) Listener() net.Listener {
	p.startAccepting()
	return p.listener
}

// Arm implements steal.Backend.
func (p *Backend) Arm(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("arm: %w", err)
	}
	if k.Protocol != steal.TCP {
		return fmt.Errorf("arm %v: %w", k, steal.ErrOnlyTCP)
	}
	return p.setKey(k, false)
}

// keyState is the state of an armed or bypassed key.
type keyState struct {
	bypassed atomic.Bool
	passed   atomic.Uint32
}

func (p *Backend) setKey(k steal.Key, bypassed bool) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.armed[k] == nil {
		if len(p.armed) >= steal.MaxKeys {
			return fmt.Errorf("arm %v: %w", k, steal.ErrTooManyKeys)
		}
		p.armed[k] = new(keyState)
	}
	p.armed[k].bypassed.Store(bypassed)
	return nil
}

// Disarm implements steal.Backend.
func (p *Backend) Disarm(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("disarm: %w", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.armed, k)
	return nil
}

// Bypass implements steal.Backend.
func (p *Backend) Bypass(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("bypass: %w", err)
	}
	return p.setKey(k, true)
}

// Passed implements steal.Backend.
func (p *Backend) Passed(k steal.Key) (uint32, error) {
	k, err := k.Canonical()
	if err != nil {
		return 0, fmt.Errorf("count passed connections: %w", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if key := p.armed[k]; key != nil {
		return key.passed.Load(), nil
	}
	return 0, nil
}

// ArmedKeys implements steal.Backend.
func (p *Backend) ArmedKeys() ([]steal.Key, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.armed)), nil
}

// DialApp implements steal.Backend. It selects the route by address, or else by
// port.
func (p *Backend) DialApp(ctx context.Context, dst, _ netip.AddrPort) (steal.App, error) {
	conn, err := p.dialRoute(ctx, dst)
	return steal.App{Conn: conn, SourceErr: errOutsidePod}, err
}

// errOutsidePod explains why this backend never preserves source addresses.
var errOutsidePod = &sourceip.Error{Reason: sourceip.ReasonNoNamespace, Err: errors.New("the proxy connects from outside the pod")}

// CheckSourceIP implements steal.Backend.
func (p *Backend) CheckSourceIP() error { return errOutsidePod }

func (p *Backend) dialRoute(ctx context.Context, dst netip.AddrPort) (net.Conn, error) {
	dst = netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())
	byPort := -1
	for i, r := range p.cfg.Routes {
		original := r.original(r.Listener.Addr())
		if original == dst {
			return p.dial(ctx, r)
		}
		if original.Port() == dst.Port() && byPort < 0 {
			byPort = i
		}
	}
	if byPort < 0 {
		return nil, fmt.Errorf("dial application at %v: no route for this port", dst)
	}
	return p.dial(ctx, p.cfg.Routes[byPort])
}

func (p *Backend) dial(ctx context.Context, r Route) (net.Conn, error) {
	conn, err := p.dialer.DialContext(ctx, "tcp", r.App.String())
	if err != nil {
		return nil, fmt.Errorf("dial application: %w", err)
	}
	return conn, nil
}

// Datagrams returns nil: this backend does not support UDP.
func (p *Backend) Datagrams() steal.Datagrams { return nil }

// Yield implements steal.Backend.
func (p *Backend) Yield() error {
	err := p.closeRoutes()
	p.accepting.Wait()
	p.listener.finish()
	return err
}

// Drain implements steal.Backend.
func (p *Backend) Drain(ctx context.Context) {
	for {
		p.mu.Lock()
		left := len(p.conns)
		p.mu.Unlock()
		if left == 0 {
			return
		}
		select {
		case <-p.connClosed:
		case <-ctx.Done():
			return
		}
	}
}

func (p *Backend) closeRoutes() error {
	var errs []error
	for _, r := range p.cfg.Routes {
		if err := r.Listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// Close closes the listeners, resets queued and passed-through connections, and
// waits for all goroutines. Connections already returned by Accept stay open.
func (p *Backend) Close() error {
	p.mu.Lock()
	p.closed = true
	for c := range p.conns {
		tunnel.Reset(c)
	}
	p.mu.Unlock()
	p.cancel()
	err := p.closeRoutes()
	p.accepting.Wait()
	p.listener.Close()
	p.wg.Wait()
	return err
}

func (p *Backend) acceptLoop(r Route) {
	for {
		if p.cfg.Health.Measure().Exhausted == "" || isClosed(r.Listener) {
			conn, err := r.Listener.AcceptTCP()
			if err == nil {
				p.dispatch(conn, r)
				continue
			} else if errors.Is(err, net.ErrClosed) {
				return
			}
		}
		if retry.Sleep(p.ctx, acceptRetryDelay) != nil {
			return
		}
	}
}

func isClosed(ln *net.TCPListener) bool { return ln.SetDeadline(time.Time{}) != nil }

// dispatch steals conn or passes it through.
func (p *Backend) dispatch(conn *net.TCPConn, r Route) {
	defer panics.Recover(func(error) { tunnel.Reset(conn) })
	defer progress.Watch().End()
	dst := r.original(conn.LocalAddr())
	key := p.matchKey(dst)
	// This backend runs in the process that sends the heartbeat, so it needs only the decision.
	if key != nil && !key.bypassed.Load() && p.cfg.Health.Latest().Beat {
		if p.listener.offer(proxied{conn, r, dst}) {
			return
		}
		p.cfg.Counters.Overflow.Add(1)
	}
	if key != nil {
		key.passed.Add(1)
	}
	p.passThrough(conn, r)
}

// matchKey returns the state of the key that matches dst, or nil.
func (p *Backend) matchKey(dst netip.AddrPort) *keyState {
	k, err := steal.TCPKey(dst).Canonical()
	if err != nil {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return cmp.Or(p.armed[k], p.armed[k.Wildcard()])
}

// passThrough proxies conn to the application in a new goroutine.
func (p *Backend) passThrough(conn *net.TCPConn, r Route) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		tunnel.Reset(conn)
		return
	}
	p.conns[conn] = r.original(conn.LocalAddr())
	p.wg.Go(func() {
		defer func() {
			p.mu.Lock()
			defer p.mu.Unlock()
			delete(p.conns, conn)
			select {
			case p.connClosed <- struct{}{}:
			default:
			}
		}()
		defer panics.Recover(func(error) { tunnel.Reset(conn) })
		app, err := p.dials.Dial(p.ctx, r.App.Port(), conn, func(ctx context.Context) (app steal.App, err error) {
			app.Conn, err = p.dial(ctx, r)
			return app, err
		})
		if err != nil {
			// A direct connection would have been refused too.
			p.cfg.Counters.Refused.Add(1)
			tunnel.Reset(conn)
			return
		}
		tunnel.LimitUnsent(conn)
		tunnel.LimitUnsent(app.Conn)
		tunnel.Splice(p.ctx, &tee{Conn: conn, backend: p, dst: r.original(conn.LocalAddr()), app: app.Conn}, app.Conn)
	})
}

// ExistingConns implements steal.Backend. It lists the passed-through connections.
func (p *Backend) ExistingConns(port uint16) ([]steal.ExistingConn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []steal.ExistingConn
	for conn, to := range p.conns {
		if to.Port() == port {
			out = append(out, steal.DescribeConn(conn, to))
		}
	}
	return out, nil
}
