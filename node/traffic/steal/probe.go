package steal

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/features"
	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/node/traffic/steal/nat"
)

// Probe tells whether this process can steal by sk_lookup on this machine, by
// attaching to a scratch namespace. It returns nil, *ErrUnsupported, or
// another error when it should have worked and did not. It takes some tens of
// milliseconds and remembers nothing.
func Probe() error {
	ns, err := scratch()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer ns.Close()
	if err := features.HaveProgramType(ebpf.SkLookup); err != nil {
		return fmt.Errorf("probe: %w", unsupported("sk_lookup programs (Linux 5.9)", err))
	}
	beat, err := NewBeat()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer beat.Close()
	a, err := Attach(ns, beat, Options{})
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	if err := a.Close(); err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	return nil
}

// ProbeRedirect is Probe for stealing by nftables.
func ProbeRedirect() error {
	ns, err := scratch()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer ns.Close()
	table := nat.Table{NS: ns, Name: "trivet-probe"}
	if err = table.Create(); err == nil {
		err = errors.Join(table.Keep(aliveFor), table.Add(nat.Rule{Addr: loopback4, Port: 1, To: 1}))
	}
	if nat.IsMissing(err) {
		err = &ErrUnsupported{Feature: "redirecting by nftables", Err: err}
	}
	if err != nil {
		return fmt.Errorf("probe: %w", unsupported("redirecting by nftables", err))
	}
	return nil
}

// scratch makes a namespace to try things in.
func scratch() (*netns.Handle, error) {
	ns, err := netns.New()
	if errors.Is(err, unix.EINVAL) {
		return nil, &ErrUnsupported{Feature: "network namespaces", Err: err}
	}
	return ns, unsupported("network namespaces", err)
}
