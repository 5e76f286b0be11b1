package client

import (
	"net/netip"
	"slices"

	"trivet/internal/sys/sockutil"
)

// CheckListeners returns an error with [ReasonNoListener] for each local port that
// certainly has no listener. It reads the kernel's socket table and neither connects nor
// binds, so it can tell only for loopback addresses, and without [InterceptSpec.Dial].
func (it *Intercept) CheckListeners() (problems []error) {
	it.s.mu.Lock()
	keys := it.spec.localPorts(it.protocol())
	it.s.mu.Unlock()
	for _, key := range keys {
		p := it.localPort(key.network, key.port)
		if !p.findListener() {
			problems = append(problems, p.explain(sockutil.ErrConnRefused))
			continue
		}
		p.mu.Lock()
		p.expected = true
		p.mu.Unlock()
	}
	return problems
}

// findListener prefers the address that has a listener, and reports whether there may be one.
func (p *localPort) findListener() bool {
	if p.it.spec.Dial != nil || p.network == "unix" || !p.it.target.Addr().IsLoopback() {
		return true
	}
	bound, err := sockutil.Listeners(p.network, p.port)
	if err != nil {
		return true
	}
	for i, address := range p.addresses {
		to, err := netip.ParseAddrPort(address)
		if slices.ContainsFunc(bound, func(a netip.Addr) bool {
			wildcard := a.IsUnspecified() && a.Is4() == to.Addr().Is4()
			return err != nil || a == to.Addr() || wildcard
		}) {
			p.preferred.Store(int32(i))
			return true
		}
	}
	return slices.Contains(bound, netip.IPv6Unspecified()) // usually accepts IPv4 too
}
