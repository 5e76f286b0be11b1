//go:build linux

package steal

import (
	"net/netip"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestKeyString(t *testing.T) {
	for want, k := range map[string]Key{
		"tcp 10.0.0.7:80":         TCPKey(netip.MustParseAddrPort("10.0.0.7:80")),
		"tcp [::]:80":             AnyAddress(80)[1],
		"udp 0.0.0.0:80":          {Addr: netip.IPv4Unspecified(), Port: 80, Protocol: UDP},
		"protocol 132 0.0.0.0:80": {Addr: netip.IPv4Unspecified(), Port: 80, Protocol: 132},
		"tcp [::ffff:1.2.3.4]:80": {Addr: netip.MustParseAddr("::ffff:1.2.3.4"), Port: 80},
	} {
		if got := k.String(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestWildcardKeepsAddressFamily(t *testing.T) {
	all := AnyAddress(80)
	for addr, want := range map[string]Key{"10.0.0.7": all[0], "fd77::7": all[1], "::": all[1]} {
		k := Key{Addr: netip.MustParseAddr(addr), Port: 80, Protocol: TCP}
		if got := k.Wildcard(); got != want {
			t.Errorf("%s: %v, want %v", addr, got, want)
		}
	}
}
