package module

import (
	"cmp"
	"testing"
)

func TestUseAddress(t *testing.T) {
	for target, want := range map[string]string{
		"../app:app+0x11b0":               "../app:0x11b0",
		"enter=libz:libz.so.1.3+0x20":     "enter=libz:0x20",
		"libstdc++:libstdc++.so.6+0xa1b0": "libstdc++:0xa1b0",
		"app:apply+0x10":                  "",
		"libc:malloc+0x10":                "",
		"ip_rcv":                          "",
	} {
		if got := useAddress(target); got != cmp.Or(want, target) {
			t.Errorf("useAddress(%q) = %q, want %q", target, got, cmp.Or(want, target))
		}
	}
}
