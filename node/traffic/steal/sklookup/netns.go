//go:build linux

// The files netns*.go have the parts of this package that need only a pod's network namespace
// and no BPF program.

package sklookup

import (
	"errors"
	"net/netip"
	"os"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/sourceip"
)

// podNetwork implements the steal.Backend methods that only need the pod's network
// namespace.
type podNetwork struct {
	NS                     *netns.Handle
	exempt                 exemptFunc
	lowerPorts, upperPorts *portRange
	// rewriter is nil if source addresses cannot be preserved; rewriterErr then gives
	// the reason.
	rewriter    *sourceip.Rewriter
	rewriterErr *sourceip.Error
}

// adoptPodNetwork returns a podNetwork that owns the namespace descriptor f.
func adoptPodNetwork(f *os.File, exempt exemptFunc) (podNetwork, error) {
	if f == nil {
		return podNetwork{}, errors.New("namespace descriptor is missing")
	}
	ns, err := netns.FromFile(f)
	if err != nil {
		return podNetwork{}, err
	}
	p := podNetwork{NS: ns, exempt: exempt}
	p.lowerPorts, p.upperPorts, err = readEphemeralPorts(ns)
	if err != nil {
		return p, err
	}
	p.rewriter, err = sourceip.New(ns)
	if errors.As(err, &p.rewriterErr) {
		err = nil
	}
	return p, err
}

// CloseNamespace releases the resources opened by adoptPodNetwork.
func (p *podNetwork) CloseNamespace() error {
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

// CheckSourceIP implements steal.Backend.
func (p *podNetwork) CheckSourceIP(dst netip.AddrPort) error {
	if srcErr := p.prepareRewrite(netip.AddrPortFrom(dst.Addr().Unmap(), dst.Port())); srcErr != nil {
		return srcErr
	}
	return nil
}

// prepareRewrite sets up source rewriting for the listener at addr. It returns nil
// if there is no listener.
func (p *podNetwork) prepareRewrite(addr netip.AddrPort) (srcErr *sourceip.Error) {
	if p.rewriter == nil {
		return p.rewriterErr
	}
	errors.As(p.rewriter.Prepare(addr), &srcErr)
	return srcErr
}
