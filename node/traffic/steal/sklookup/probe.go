//go:build linux

package sklookup

import (
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/features"

	"trivet/node/traffic/steal"
)

// Probe checks that sk_lookup works by attaching to a scratch namespace, which
// takes tens of milliseconds. It returns a *steal.UnsupportedError if a kernel
// feature or privilege is missing.
func Probe() error {
	ns, err := newScratchNamespace()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer ns.Close()
	if err := features.HaveProgramType(ebpf.SkLookup); err != nil {
		return fmt.Errorf("probe: %w", wrapUnsupported("sk_lookup programs", err))
	}
	beat, err := NewBeat()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer beat.Close()
	a, err := Attach(ns, beat, steal.Options{})
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	if err := a.Close(); err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	return nil
}
