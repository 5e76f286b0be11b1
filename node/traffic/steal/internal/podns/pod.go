// Package podns contains the code shared by the steal backends that work inside a
// pod's network namespace.
package podns

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"

	"trivet/internal/netns"
	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/steal"
)

// Pod implements the steal.Backend methods that only need the pod's network
// namespace.
type Pod struct {
	NS *netns.Handle
	// rewriter is nil if source addresses cannot be preserved; rewriterErr then gives
	// the reason.
	rewriter    *sourceip.Rewriter
	rewriterErr *sourceip.Error
}

// Adopt returns a Pod that owns the namespace descriptor f.
func Adopt(f *os.File) (Pod, error) {
	if f == nil {
		return Pod{}, errors.New("namespace descriptor is missing")
	}
	ns, err := netns.FromFile(f)
	if err != nil {
		return Pod{}, err
	}
	p := Pod{NS: ns}
	if p.rewriter, err = sourceip.New(ns); errors.As(err, &p.rewriterErr) {
		err = nil
	}
	return p, err
}

// CloseNamespace releases the resources opened by Adopt.
func (p *Pod) CloseNamespace() error {
	var errs []error
	if p.rewriter != nil {
		errs = append(errs, p.rewriter.Close())
	}
	if p.NS != nil {
		if err := p.NS.Close(); !errors.Is(err, os.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// DialApp implements steal.Backend.
func (p *Pod) DialApp(ctx context.Context, dst, from netip.AddrPort) (steal.App, error) {
	dst = netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())
	switch {
	case !dst.IsValid() || dst.Port() == 0 || dst.Addr().IsUnspecified():
		return steal.App{}, fmt.Errorf("dial application at %v: invalid address", dst)
	case dst.Addr().IsLoopback() && !from.Addr().IsLoopback():
		// A NAT rule can redirect such a packet before routing would have dropped it.
		return steal.App{}, fmt.Errorf("dial application at %v: not reachable from %v", dst, from)
	}
	return p.dialAs(ctx, dst, from)
}

// dialAs connects to addr with from as the apparent source or, failing that, with
// the pod's address.
func (p *Pod) dialAs(ctx context.Context, addr, from netip.AddrPort) (steal.App, error) {
	srcErr := p.prepareRewrite(addr)
	if srcErr == nil {
		conn, err := p.rewriter.Dial(ctx, addr, from)
		if !errors.As(err, &srcErr) {
			return steal.App{Conn: conn}, err
		}
	}
	conn, err := DialSelf(ctx, p.NS, "tcp", addr)
	return steal.App{Conn: conn, SourceErr: srcErr}, err
}

// CheckSourceIP implements steal.Backend.
func (p *Pod) CheckSourceIP(dst netip.AddrPort) error {
	if srcErr := p.prepareRewrite(netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())); srcErr != nil {
		return srcErr
	}
	return nil
}

// prepareRewrite sets up source rewriting for the listener at addr. It returns nil
// if there is no listener.
func (p *Pod) prepareRewrite(addr netip.AddrPort) (srcErr *sourceip.Error) {
	if p.rewriter == nil {
		return p.rewriterErr
	}
	errors.As(p.rewriter.Prepare(addr), &srcErr)
	return srcErr
}
