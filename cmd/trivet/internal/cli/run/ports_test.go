package run

import (
	"net"
	"testing"
)

func TestParseMapping(t *testing.T) {
	for _, tc := range []struct {
		arg    string
		local  uint16
		remote string
	}{
		{"5432", 5432, "5432"},
		{"8080:80", 8080, "80"},
		{"8080:http", 8080, "http"},
		{":80", 0, "80"},
		{"0:80", 0, "80"},
		{"h2", 0, "h2"},
	} {
		if local, remote, err := parseMapping(tc.arg); err != nil || local != tc.local || remote != tc.remote {
			t.Errorf("parseMapping(%q) = %d, %q, %v; want %d, %q", tc.arg, local, remote, err, tc.local, tc.remote)
		}
	}
	for _, arg := range []string{"", ":", "80:", "0", "65536", "65536:80", "http:80", "80:10.0.0.1:80", "53/udp"} {
		if _, _, err := parseMapping(arg); err == nil {
			t.Errorf("parseMapping(%q) succeeded, want an error", arg)
		}
	}
}

func TestLocalhostUsesOneLoopbackPort(t *testing.T) {
	listeners, err := listenAll([]string{localhost}, []string{":80"})
	defer closeAll(listeners)
	if err != nil {
		t.Fatal(err)
	}
	want := listeners[0].Addr().(*net.TCPAddr).Port
	for _, ln := range listeners {
		if addr := ln.Addr().(*net.TCPAddr); !addr.IP.IsLoopback() || addr.Port != want {
			t.Errorf("listening on %s, want loopback port %d", addr, want)
		}
	}
}
