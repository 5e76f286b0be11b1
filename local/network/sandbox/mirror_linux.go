package sandbox

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/local/network"
)

const (
	// scanInterval is the time between updates that find the changes that no system call has announced:
	// UDP sockets, and listeners that have closed. It grows to idleScanInterval while the commands open no port.
	scanInterval, idleScanInterval = 100 * time.Millisecond, 5 * time.Second
	// firstEphemeralPort is the default start of net.ipv4.ip_local_port_range.
	firstEphemeralPort = 32768
)

// A side is the loopback interface of the host or of the sandbox.
type side struct {
	socket  socketFunc
	scanner scanner
	// proxies holds the sockets that stand for listeners of the other side. An entry is
	// nil while its port cannot be bound.
	proxies map[endpoint]io.Closer
	// listeners is the result of the last scan, without proxies.
	listeners map[endpoint]bool
}

func (s *side) scan() error {
	found, err := s.scanner.scan(s.socket)
	if err != nil {
		return err
	}
	maps.DeleteFunc(found, func(e endpoint, _ bool) bool { return s.proxies[e] != nil })
	s.listeners = found
	return nil
}

// listLoopback returns the listeners that the other side should have.
func (s *side) listLoopback(privatePorts []uint16) map[endpoint]bool {
	found := maps.Clone(s.listeners)
	maps.DeleteFunc(found, func(e endpoint, _ bool) bool {
		return !e.addr.Addr().IsLoopback() || slices.Contains(privatePorts, e.addr.Port())
	})
	return found
}

// A mirror makes the listeners of each side reachable on the other. It is safe for
// concurrent use.
type mirror struct {
	cfg Config
	wg  sync.WaitGroup
	// activity returns run to scanInterval. It has a capacity of 1.
	activity chan struct{}
	// unfiltered is set once a command runs without the seccomp filter, and so announces nothing.
	unfiltered atomic.Bool

	mu           sync.Mutex
	host, inside *side     // guarded by mu
	closed       bool      // guarded by mu
	updated      time.Time // guarded by mu
	// diverted holds the endpoints in the sandbox that lead to the pod. It is guarded by mu.
	diverted []endpoint
}

func newMirror(cfg Config, inside socketFunc) *mirror {
	return &mirror{
		cfg:      cfg,
		activity: make(chan struct{}, 1),
		host:     &side{socket: unix.Socket, proxies: map[endpoint]io.Closer{}},
		inside:   &side{socket: inside, proxies: map[endpoint]io.Closer{}},
	}
}

func (m *mirror) run(ctx context.Context) error {
	backoff := tick.Backoff{Min: scanInterval, Max: idleScanInterval}
	for {
		select {
		case <-time.After(backoff.Next(m.unfiltered.Load())):
		case <-m.activity:
			_ = retry.Sleep(ctx, backoff.Next(true)) // the next round checks ctx
		case <-ctx.Done():
			return nil
		}
		if err := m.update(); err != nil {
			return err
		}
	}
}

// expectChange has the mirror updated after scanInterval, and a few times more soon after.
func (m *mirror) expectChange() {
	select {
	case m.activity <- struct{}{}:
	default:
	}
}

func (m *mirror) update() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil
	}
	if err := errors.Join(m.host.scan(), m.inside.scan()); err != nil {
		return err
	}
	m.updated = time.Now()
	onHost, inside := m.host.listLoopback(m.cfg.PrivatePorts), m.inside.listLoopback(m.cfg.PrivatePorts)
	for _, e := range m.diverted {
		onHost[e] = true
	}
	// A proxy in the sandbox must not take a port that the command has, or is about to open.
	maps.DeleteFunc(onHost, func(e endpoint, _ bool) bool { return inside[e] || slices.Contains(m.cfg.OwnPorts, e.addr.Port()) })
	m.reconcile(m.inside, m.host, onHost)
	m.reconcile(m.host, m.inside, inside)
	return nil
}

// isStale reports whether the last update is more than scanInterval old.
func (m *mirror) isStale() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Since(m.updated) > scanInterval
}

// divert leads e to the pod from the next update on.
func (m *mirror) divert(e endpoint) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.diverted = append(m.diverted, e)
	if proxy := m.inside.proxies[e]; proxy != nil {
		_ = proxy.Close() // it leads to the host
		delete(m.inside.proxies, e)
	}
}

// accepts reports whether a listener or a proxy in the sandbox takes connections to e.
func (m *mirror) accepts(e endpoint) bool {
	wildcard := netip.IPv4Unspecified()
	if e.addr.Addr().Is6() {
		wildcard = netip.IPv6Unspecified()
	}
	anyAddress := endpoint{e.network, netip.AddrPortFrom(wildcard, e.addr.Port())}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.inside.listeners[e] || m.inside.proxies[e] != nil || m.inside.listeners[anyAddress]
}

// findListener returns e if it is a listener of s, and otherwise any other with its port.
func (m *mirror) findListener(s *side, e endpoint) (_ endpoint, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if s.listeners[e] {
		return e, true
	}
	for other := range s.listeners {
		if other.network == e.network && other.addr.Port() == e.addr.Port() && !other.addr.Addr().IsUnspecified() {
			return other, true
		}
	}
	return e, false
}

// reconcile gives the side from exactly the proxies for the listeners of the side to.
func (m *mirror) reconcile(from, to *side, listeners map[endpoint]bool) {
	for e, proxy := range from.proxies {
		if !listeners[e] {
			delete(from.proxies, e)
			if proxy != nil {
				_ = proxy.Close()
			}
		}
	}
	for e := range listeners {
		proxy, tried := from.proxies[e]
		if proxy != nil {
			continue
		}
		var err error
		from.proxies[e], err = m.startProxy(from, to, e)
		// Such a socket is mirrored because Gradle's daemons ask each other for locks through
		// one, but most belong to clients.
		if e.network == "udp" && e.addr.Port() >= firstEphemeralPort {
			continue
		}
		// Without IPv6, the host has no ::1.
		if errno, ok := errors.AsType[syscall.Errno](err); ok && !tried && from == m.host && errno != unix.EADDRNOTAVAIL {
			m.cfg.Network.Warn(fmt.Errorf("other local programs cannot reach the command's port %d/%s on localhost: %w",
				e.addr.Port(), e.network, errno))
		}
	}
}

func (m *mirror) startProxy(from, to *side, e endpoint) (io.Closer, error) {
	f := network.Forward{
		Config:    net.ListenConfig{Control: from.socket.replace},
		Network:   e.network,
		Address:   e.addr.String(),
		ToCommand: to == m.inside,
	}
	f.Config.SetMultipathTCP(false)
	dial := func(ctx context.Context) (net.Conn, error) { return to.socket.dial(ctx, e) }
	if from == m.inside && slices.Contains(m.diverted, e) {
		dial = func(ctx context.Context) (net.Conn, error) { return m.cfg.DialPod(ctx, e.network, e.addr.Port()) }
	}
	f.Dial = func(ctx context.Context) (net.Conn, error) {
		conn, err := dial(ctx)
		if err != nil && e.network == "tcp" {
			m.expectChange() // the listener has probably closed
		}
		return conn, err
	}
	return m.cfg.Network.Conns.Listen(f, &m.wg)
}

func (m *mirror) close() {
	m.mu.Lock()
	m.closed = true
	for _, s := range []*side{m.host, m.inside} {
		m.reconcile(s, nil, nil)
		s.scanner.close()
	}
	m.mu.Unlock()
	m.wg.Wait()
}
