package login

import (
	"net"
	"slices"
	"testing"
)

// Advertised addresses may be unreachable from the client.
func TestChooseServers(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	closed.Close()
	open, gone, given := ln.Addr().String(), closed.Addr().String(), []string{"forwarded:7400"}
	for _, tc := range []struct{ advertised, want []string }{
		{nil, given},
		{[]string{gone, "server.invalid:7400"}, given},
		{[]string{gone, open}, []string{gone, open}},
	} {
		if got := chooseServers(t.Context(), given, tc.advertised); !slices.Equal(got, tc.want) {
			t.Errorf("chooseServers(%v) = %v, want %v", tc.advertised, got, tc.want)
		}
	}
}
