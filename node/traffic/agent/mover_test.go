//go:build linux

package agent

import (
	"testing"

	"trivet/node/traffic/takeover"
)

func TestOnlyLastingTrafficIsReported(t *testing.T) {
	// Each letter is a listing that found data from the caller, the server, both or neither.
	for scans, want := range map[string]struct{ immovable, otherProtocol bool }{
		"cs....":   {},
		"cs.cs.cs": {},
		"cb.":      {},
		"sss...":   {immovable: true},
		"b..b":     {immovable: true, otherProtocol: true},
	} {
		c, now := &oldConn{kind: takeover.Opaque}, takeover.Progress{}
		for _, scan := range scans {
			if scan == 'c' || scan == 'b' {
				now.Received++
			}
			if scan == 's' || scan == 'b' {
				now.Sent++
			}
			c.recordScan(now)
		}
		if c.isImmovable() != want.immovable || c.isOtherProtocol() != want.otherProtocol {
			t.Errorf("%s: immovable %v, other protocol %v; want %+v", scans, c.isImmovable(), c.isOtherProtocol(), want)
		}
	}
}
