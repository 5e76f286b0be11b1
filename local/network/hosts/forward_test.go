package hosts

import (
	"net/netip"
	"testing"
)

func TestServiceCannotLeadToThisMachine(t *testing.T) {
	for text, want := range map[string]bool{
		"10.0.0.1": false, "127.0.0.1": true, "127.130.0.1": true, "::1": true, "::ffff:127.0.0.1": true,
		"0.0.0.0": true, "::": true, "::ffff:0.0.0.0": true, "169.254.169.254": true, "fe80::1": true,
	} {
		if got := leadsToThisMachine(netip.MustParseAddr(text), false); got != want {
			t.Errorf("leadsToThisMachine(%s) = %t, want %t", text, got, want)
		}
	}
}
