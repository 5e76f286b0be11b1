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

// Probe checks that sk_lookup works by attaching to a scratch namespace, which
// takes tens of milliseconds. It returns a *steal.UnsupportedError if a kernel
// feature or privilege is missing.
func Probe() error {
	ns, err := NewScratch()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer ns.Close()
	if err := features.HaveProgramType(ebpf.SkLookup); err != nil {
		return fmt.Errorf("probe: %w", WrapUnsupported("sk_lookup programs (Linux 5.9)", err))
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

// Probe checks that nftables redirects work, in a scratch namespace. It returns a
// *steal.UnsupportedError if a kernel feature or privilege is missing.
func ProbeRedirect() error {
	ns, err := NewScratch()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer ns.Close()
	table := nat.NATTable{NS: ns, Name: "trivet-probe"}
	if err = table.Create(); err == nil {
		err = errors.Join(table.Keep(leaseDuration), table.Add(nat.NATRule{Addr: loopback4, Port: 1, To: 1}))
	}
	if nat.IsMissing(err) {
		err = &UnsupportedError{Feature: "nftables redirect", Err: err}
	}
	if err != nil {
		return fmt.Errorf("probe: %w", WrapUnsupported("nftables redirect", err))
	}
	return nil
}

// NewScratch returns an empty network namespace for probing.
func NewScratch() (*netns.Handle, error) {
	ns, err := netns.New()
	if errors.Is(err, unix.EINVAL) {
		return nil, &UnsupportedError{Feature: "network namespaces", Err: err}
	}
	return ns, WrapUnsupported("network namespaces", err)
}
