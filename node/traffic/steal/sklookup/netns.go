//go:build linux

// The files netns*.go have the parts of this package that need only a pod's network namespace
// and no BPF program.

package sklookup

import (
	"errors"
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
	rewriter               *sourceip.Rewriter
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
	return p, err
}

// CloseNamespace releases the resources opened by adoptPodNetwork.
func (p *podNetwork) CloseNamespace() error {
	if p.rewriter != nil {
		p.rewriter.Close()
	}
	if p.NS == nil {
		return nil
	}
	if err := p.NS.Close(); !errors.Is(err, os.ErrClosed) {
		return err
	}
	return nil
}

// CheckSourceIP implements steal.Backend.
func (p *podNetwork) CheckSourceIP() error { return p.rewriter.Prepare() }
