package steal

import (
	"context"
	"errors"
	"net/netip"
	"os"

	"trivet/internal/netns"
	"trivet/node/traffic/sourceip"
)

// inside is what backends have in common that are in the pod's network namespace:
// the way to the app.
type inside struct {
	ns *netns.Handle
	// names shows apps their visitors; nil where that cannot be, for the reason in
	// nameless.
	names    *sourceip.Names
	nameless *sourceip.Hidden
}

// enter takes a namespace over.
func enter(f *os.File) (inside, error) {
	if f == nil {
		return inside{}, errors.New("descriptor of the namespace is missing")
	}
	ns, err := netns.FromFile(f)
	if err != nil {
		return inside{}, err
	}
	in := inside{ns: ns}
	if in.names, err = sourceip.New(ns); errors.As(err, &in.nameless) {
		err = nil
	}
	return in, err
}

// leave closes what enter has opened.
func (in *inside) leave() error {
	var problems []error
	if in.names != nil {
		problems = append(problems, in.names.Close())
	}
	if in.ns != nil {
		if err := in.ns.Close(); !errors.Is(err, os.ErrClosed) {
			problems = append(problems, err)
		}
	}
	return errors.Join(problems...)
}

// DialApp implements Port. An app that listens on loopback only is found too.
func (in *inside) DialApp(ctx context.Context, dst, from netip.AddrPort) (App, error) {
	return dialApp(ctx, dst, func(ctx context.Context, addr netip.AddrPort) (App, error) {
		return in.dialAs(ctx, addr, from)
	})
}

// dialAs connects to one address of the pod as a visitor, or else as the pod.
func (in *inside) dialAs(ctx context.Context, addr, from netip.AddrPort) (App, error) {
	hidden := in.hides(addr)
	if hidden == nil {
		conn, err := in.names.Dial(ctx, addr, from)
		if !errors.As(err, &hidden) {
			return App{Conn: conn}, err
		}
	}
	conn, err := dialSelf(ctx, in.ns, "tcp", addr)
	return App{Conn: conn, Hidden: hidden}, err
}

// HidesVisitors implements Port.
func (in *inside) HidesVisitors(dst netip.AddrPort) error {
	ip := dst.Addr().Unmap()
	for _, addr := range []netip.Addr{ip, loopbackOf(ip)} {
		if hidden := in.hides(netip.AddrPortFrom(addr, dst.Port())); hidden != nil {
			return hidden
		}
	}
	return nil
}

// hides says why an app that listens at an address of the pod cannot be shown its
// visitors; nil: it can, or nobody listens there.
func (in *inside) hides(addr netip.AddrPort) (hidden *sourceip.Hidden) {
	if in.names == nil {
		return in.nameless
	}
	errors.As(in.names.Prepare(addr), &hidden)
	return hidden
}
