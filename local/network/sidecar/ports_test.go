package sidecar

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/sys/fsutil"
	"trivet/local/network/netstack"
)

func TestPlanProxies(t *testing.T) {
	endpoint := func(text string) Endpoint {
		network, address, _ := strings.Cut(text, " ")
		return Endpoint{network, netip.MustParseAddrPort(address)}
	}
	var listeners []netstack.Listener
	for _, text := range []string{
		"tcp 0.0.0.0:1", "tcp [::]:1", "tcp 127.0.0.2:2", "tcp [::1]:3", "udp 0.0.0.0:53", "tcp 127.0.0.1:40000",
		"tcp 10.0.0.1:4",    // not on localhost in the pod either
		"udp 0.0.0.0:40000", // a client
		"tcp 0.0.0.0:80",    // published under another number
		"tcp 0.0.0.0:8080",  // its number is taken by that
	} {
		e := endpoint(text)
		listeners = append(listeners, netstack.Listener{Network: e.Network, Addr: e.Addr})
	}
	var got []string
	for e, port := range planProxies(map[Endpoint]uint16{endpoint("tcp 127.0.0.1:8080"): 80, endpoint("udp 0.0.0.0:9"): 9}, listeners) {
		got = append(got, fmt.Sprint(e.Network, " ", e.Addr, " ", port))
	}
	slices.Sort(got)
	want := []string{
		"tcp 127.0.0.1:1 1", "tcp 127.0.0.1:2 2", "tcp 127.0.0.1:40000 40000", "tcp 127.0.0.1:8080 80",
		"tcp [::1]:1 1", "tcp [::1]:3 3", "tcp [::1]:8080 80", "udp 0.0.0.0:9 9", "udp 127.0.0.1:53 53",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("proxies (-want +got):\n%s", diff)
	}
}

func TestPathCannotAddMountOptions(t *testing.T) {
	got := formatMount("type=volume", `target=/a",type=bind,source=/`)
	if want := `--mount=type=volume,"target=/a"",type=bind,source=/"`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestLocalServerIsNotShadowed(t *testing.T) {
	ln, err := net.Listen("tcp4", ":0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	port := uint16(ln.Addr().(*net.TCPAddr).Port)
	var warnings []error
	s := &Sidecar{proxies: map[Endpoint]*proxy{}}
	s.cfg.Network.Warn = func(err error) { warnings = append(warnings, err) }
	s.reconcileLocked(planProxies(map[Endpoint]uint16{}, []netstack.Listener{
		{Network: "tcp", Addr: netip.AddrPortFrom(netstack.LoopbackIPv4, port)},
		{Network: "tcp", Addr: netip.AddrPortFrom(netip.IPv6Loopback(), port)},
	}))
	for e, p := range s.proxies {
		if !errors.Is(p.err, errWouldShadow) {
			t.Errorf("%v: %v", e, p.err)
		}
	}
	if len(warnings) != 1 {
		t.Errorf("warnings = %v, want one", warnings)
	}
}

func TestAbandonedVariablesAreRemoved(t *testing.T) {
	temp := t.TempDir()
	t.Setenv("TMPDIR", temp)
	t.Setenv("TMP", temp)
	dir := dirOf(NewName())
	file := filepath.Join(dir, "command-1")
	if err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(file, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	lock, err := fsutil.TryLock(filepath.Join(dir, lockFile))
	if err != nil {
		t.Fatal(err)
	}
	RemoveAbandoned()
	if _, err := os.Stat(file); err != nil {
		t.Errorf("a running session has lost its file: %v", err)
	}
	lock.Close()
	RemoveAbandoned()
	if _, err := os.Stat(dir); err == nil {
		t.Error("the directory of a killed session remains")
	}
}
