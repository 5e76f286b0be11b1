//go:build linux

package nftables

import (
	"errors"
	"fmt"
	"net/netip"

	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/internal/podns"
)

// Probe checks that nftables redirects work, in a scratch namespace. It returns a
// *steal.UnsupportedError if a kernel feature or privilege is missing.
func Probe() error {
	ns, err := podns.NewScratch()
	if err != nil {
		return fmt.Errorf("probe: %w", err)
	}
	defer ns.Close()
	table := natTable{NS: ns, Name: "trivet-probe"}
	if err = table.create(); err == nil {
		err = errors.Join(table.renewLease(leaseDuration), table.addRule(natRule{Addr: netip.MustParseAddr("127.0.0.1"), Port: 1, To: 1}))
	}
	if isMissing(err) {
		err = &steal.UnsupportedError{Feature: "nftables redirect", Err: err}
	}
	if err != nil {
		return fmt.Errorf("probe: %w", podns.WrapUnsupported("nftables redirect", err))
	}
	return nil
}
