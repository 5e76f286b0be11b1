//go:build linux

package agent

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/steal"
)

func TestNarrowKeys(t *testing.T) {
	anywhere, host := steal.AnyAddress(80), []steal.Key{steal.TCPKey(netip.MustParseAddrPort("10.0.0.1:80"))}
	// A listener that ends in + accepts both families.
	for _, tc := range []struct {
		keys            []steal.Key
		listeners, want string
	}{
		{anywhere[:], "0.0.0.0:81", "[]"},
		{anywhere[:], "0.0.0.0:80 0.0.0.0:80", "[tcp 0.0.0.0:80]"},
		{anywhere[:], "[::]:80", "[tcp [::]:80]"},
		{anywhere[:], "[::]:80+", "[tcp 0.0.0.0:80 tcp [::]:80]"},
		{anywhere[:], "[::1]:80+ 127.0.0.1:80", "[tcp 127.0.0.1:80 tcp [::1]:80]"},
		{host, "[::]:80+", "[tcp 10.0.0.1:80]"},
		{host, "127.0.0.1:80", "[]"},
	} {
		var listeners []sockdiag.Socket
		for text := range strings.FieldsSeq(tc.listeners) {
			addr, dual := strings.CutSuffix(text, "+")
			listeners = append(listeners, sockdiag.Socket{Local: netip.MustParseAddrPort(addr), DualStack: dual})
		}
		if got := fmt.Sprint(narrowKeys(tc.keys, listeners)); got != tc.want {
			t.Errorf("narrowKeys(%v, %s) = %s, want %s", tc.keys, tc.listeners, got, tc.want)
		}
	}
}
