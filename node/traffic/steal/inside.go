package steal

import (
	"context"
	"errors"
	"net/netip"
	"os"

	"trivet/internal/netns"
	"trivet/node/traffic/sourceip"
)

// Pod implements the steal.Backend methods that only need the pod's network
// namespace.
type inside struct {
	NS *netns.Handle
	// rewriter is nil if source addresses cannot be preserved; rewriterErr then gives
	// the reason.
	rewriter    *sourceip.Rewriter
	rewriterErr *sourceip.Error
}

// Adopt returns a Pod that owns the namespace descriptor f.
func enter(f *os.File) (inside, error) {
	if f == nil {
		return inside{}, errors.New("namespace descriptor is missing")
	}
	ns, err := netns.FromFile(f)
	if err != nil {
		return inside{}, err
	}
	in := inside{NS: ns}
	if in.rewriter, err = sourceip.New(ns); errors.As(err, &in.rewriterErr) {
		err = nil
	}
	return in, err
}

// CloseNamespace releases the resources opened by Adopt.
func (in *inside) CloseNamespace() error {
	var errs []error
	if in.rewriter != nil {
		errs = append(errs, in.rewriter.Close())
	}
	if in.NS != nil {
		if err := in.NS.Close(); !errors.Is(err, os.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// DialApp implements steal.Backend. It also finds applications that listen only on
// loopback.
func (in *inside) DialApp(ctx context.Context, dst, from netip.AddrPort) (App, error) {
	return dialApp(ctx, dst, func(ctx context.Context, addr netip.AddrPort) (App, error) {
		return in.dialAs(ctx, addr, from)
	})
}

// dialAs connects to addr with from as the apparent source or, failing that, with
// the pod's address.
func (in *inside) dialAs(ctx context.Context, addr, from netip.AddrPort) (App, error) {
	srcErr := in.prepareRewrite(addr)
	if srcErr == nil {
		conn, err := in.rewriter.Dial(ctx, addr, from)
		if !errors.As(err, &srcErr) {
			return App{Conn: conn}, err
		}
	}
	conn, err := DialSelf(ctx, in.NS, "tcp", addr)
	return App{Conn: conn, SourceErr: srcErr}, err
}

// CheckSourceIP implements steal.Backend.
func (in *inside) CheckSourceIP(dst netip.AddrPort) error {
	ip := dst.Addr().Unmap()
	for _, addr := range []netip.Addr{ip, loopbackOf(ip)} {
		if srcErr := in.prepareRewrite(netip.AddrPortFrom(addr, dst.Port())); srcErr != nil {
			return srcErr
		}
	}
	return nil
}

// prepareRewrite sets up source rewriting for the listener at addr. It returns nil
// if there is no listener.
func (in *inside) prepareRewrite(addr netip.AddrPort) (srcErr *sourceip.Error) {
	if in.rewriter == nil {
		return in.rewriterErr
	}
	errors.As(in.rewriter.Prepare(addr), &srcErr)
	return srcErr
}
