package sidecar

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/local/network"
	"trivet/local/network/netstack"
)

const (
	// scanInterval is the time between searches for the containers' listeners. It grows to
	// idleScanInterval while they stay the same. A container's output causes a search at once.
	scanInterval, idleScanInterval = 100 * time.Millisecond, time.Second
	// shadowInterval is the time between searches for a local server that had a port. On macOS,
	// each runs a program.
	shadowInterval = time.Second
	// firstEphemeralPort is the default start of net.ipv4.ip_local_port_range.
	firstEphemeralPort = 32768
)

var errWouldShadow = errors.New("a local server listens on that port")

// An Endpoint is an address of the network "tcp" or "udp" on this machine.
type Endpoint struct {
	Network string
	Addr    netip.AddrPort
}

// A Port makes an Endpoint lead to a port of the containers.
type Port struct {
	Endpoint
	Container uint16
}

// A Change holds the settings that a container needs from its Sidecar besides the flags of [Info.RunFlags].
type Change struct {
	// Publish replaces any ports with the same endpoints. A container's port that is not
	// published has the same number on localhost, for as long as it has a listener.
	Publish, Unpublish []Port
	// Hosts is added to /etc/hosts.
	Hosts map[string]netip.Addr
}

// An UpdateFunc is [Sidecar.Update], possibly in another process.
type UpdateFunc func(context.Context, Change) error

// Update applies c, which may be empty. Once it returns, the ports on which the containers
// were listening can be reached from localhost.
func (s *Sidecar) Update(ctx context.Context, c Change) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return errEnded
	}
	listeners, err := netstack.ListListeners(func(requests [][]byte) ([][]byte, error) { return s.link.call(ctx, frameDiag, requests...) })
	if err != nil {
		return err
	}
	listeners = slices.DeleteFunc(listeners, func(l netstack.Listener) bool { return l.Network == "tcp" && l.Addr.Port() == relayPort })
	s.listeners.Store(&listeners)
	if len(c.Hosts) > 0 {
		maps.Copy(s.hosts, c.Hosts)
		if err := s.writeHosts(ctx); err != nil {
			return fmt.Errorf("write /etc/hosts: %w", err)
		}
	}
	before := maps.Clone(s.published)
	for _, p := range c.Unpublish {
		if s.published[p.Endpoint] == p.Container {
			delete(s.published, p.Endpoint)
		}
	}
	for _, p := range c.Publish {
		s.published[p.Endpoint] = p.Container
	}
	s.reconcileLocked(planProxies(s.published, listeners))
	for _, p := range c.Publish {
		if err := s.proxies[p.Endpoint].err; err != nil {
			s.published = before
			s.reconcileLocked(planProxies(before, listeners))
			return errs.Errorf(codes.FailedPrecondition, "publish port %d: %w", p.Container, err).
				WithHint("publish it on another local port")
		}
	}
	return nil
}

func (s *Sidecar) followListeners(ctx context.Context) {
	backoff := tick.Backoff{Min: scanInterval, Max: idleScanInterval}
	for count, changed := 0, false; retry.Sleep(ctx, backoff.Next(changed)) == nil; {
		if err := s.Update(ctx, Change{}); err != nil && ctx.Err() == nil && !errors.Is(err, errEnded) {
			s.cfg.Network.Warn(fmt.Errorf("the container's new ports are not on localhost: %w", err))
		}
		now := len(*s.listeners.Load())
		count, changed = now, now != count
	}
}

// planProxies returns the port of the containers for each endpoint of this machine.
func planProxies(published map[Endpoint]uint16, listeners []netstack.Listener) map[Endpoint]uint16 {
	type port struct {
		network string
		number  uint16
	}
	plan, taken := maps.Clone(published), map[port]bool{}
	for e, target := range published {
		taken[port{e.Network, e.Addr.Port()}], taken[port{e.Network, target}] = true, true
		// As with Docker, a published port works whichever address localhost resolves to.
		if e.Addr.Addr() == netstack.LoopbackIPv4 {
			twin := Endpoint{e.Network, netip.AddrPortFrom(netip.IPv6Loopback(), e.Addr.Port())}
			plan[twin] = cmp.Or(plan[twin], target)
		}
	}
	for _, l := range listeners {
		number, local := l.Addr.Port(), netstack.LoopbackIPv4
		if l.Addr.Addr().Is6() {
			local = netip.IPv6Loopback()
		}
		isClient := l.Network == "udp" && number >= firstEphemeralPort
		if l.Target().Addr().IsLoopback() && !isClient && !taken[port{l.Network, number}] {
			plan[Endpoint{l.Network, netip.AddrPortFrom(local, number)}] = number
		}
	}
	return plan
}

// A proxy is a socket of this machine that leads to a port of the containers.
type proxy struct {
	target uint16
	// socket is nil while err keeps it from being bound.
	socket io.Closer
	err    error
	// retryAt is the earliest time for the next attempt, unless the port is published.
	retryAt time.Time
}

// reconcileLocked leaves exactly the proxies of plan, and tries the proxies again that have failed.
func (s *Sidecar) reconcileLocked(plan map[Endpoint]uint16) {
	for e, p := range s.proxies {
		if plan[e] == p.target {
			continue
		}
		delete(s.proxies, e)
		if p.err == nil {
			_ = p.socket.Close()
		}
	}
	for e, target := range plan {
		s.ensureProxyLocked(e, target, plan)
	}
}

// ensureProxyLocked starts the proxy at e, unless it runs already or must wait for its next attempt.
func (s *Sidecar) ensureProxyLocked(e Endpoint, target uint16, plan map[Endpoint]uint16) {
	old := s.proxies[e]
	// A published port has a twin on ::1.
	ipv4 := Endpoint{e.Network, netip.AddrPortFrom(netstack.LoopbackIPv4, e.Addr.Port())}
	automatic := s.published[e] == 0 && s.published[ipv4] == 0
	settled := old != nil && (old.err == nil || (automatic && time.Now().Before(old.retryAt)))
	if settled {
		return
	}
	p := &proxy{target: target}
	if automatic && wouldShadow(e) {
		p.err, p.retryAt = errWouldShadow, time.Now().Add(shadowInterval)
	} else {
		p.socket, p.err = s.startProxy(e, target)
	}
	s.proxies[e] = p
	// Update reports a published port, and this machine may have no ::1.
	matters := e.Addr.Addr().Is4() || (errors.Is(p.err, errWouldShadow) && plan[ipv4] == 0)
	if err := p.err; err != nil && old == nil && automatic && matters {
		s.cfg.Network.Warn(errs.Errorf(codes.FailedPrecondition,
			"local programs cannot reach the container's port %d/%s on localhost: %w", target, e.Network, err).
			WithHint("if they need to, add -p LOCAL:%d to the container's flags", target))
	}
}

// wouldShadow reports whether a local server has the port of e on all addresses. macOS and
// Windows would let a socket at e take its connections.
func wouldShadow(e Endpoint) bool {
	addrs, _ := sockutil.Listeners(e.Network, e.Addr.Port()) // binding then decides
	return slices.ContainsFunc(addrs, netip.Addr.IsUnspecified)
}

func (s *Sidecar) startProxy(e Endpoint, target uint16) (io.Closer, error) {
	to := netip.AddrPortFrom(e.Addr.Addr(), target)
	dial := func(ctx context.Context) (net.Conn, error) { return s.Dial(ctx, e.Network, to) }
	return s.cfg.Network.Conns.Listen(network.Forward{Network: e.Network, Address: e.Addr.String(), Dial: dial, ToCommand: true}, &s.wg)
}
