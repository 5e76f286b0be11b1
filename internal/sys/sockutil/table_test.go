package sockutil

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"testing"
)

func TestListeners(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "127.0.0.2", "::1"} {
		ln, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
		if err != nil {
			t.Log(err) // not every machine has each address
			continue
		}
		addr := netip.MustParseAddrPort(ln.Addr().String())
		conn, err := net.Dial("tcp", addr.String())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		client := netip.MustParseAddrPort(conn.LocalAddr().String())
		check := func(a netip.AddrPort, want bool) {
			t.Helper()
			if got, err := Listeners("tcp", a.Port()); err != nil || slices.Contains(got, a.Addr()) != want {
				t.Errorf("Listeners(%d) = %v, %v; want %s among them: %t", a.Port(), got, err, a.Addr(), want)
			}
		}
		check(addr, true)
		check(client, false)
		ln.Close()
		check(addr, false)
	}
}

func TestParseNetstat(t *testing.T) {
	const header = `Active Internet connections (including servers)
Proto Recv-Q Send-Q  Local Address          Foreign Address        (state)
`
	got, err := parseNetstat(header + `tcp4       0      0  127.0.0.1.8080         *.*                    LISTEN
tcp4       0      0  127.0.0.1.8080         127.0.0.1.50001        ESTABLISHED
tcp4       0      0  127.0.0.1.9000         *.*                    CLOSED
tcp46      0      0  *.3000                 *.*                    LISTEN
tcp6       0      0  ::1.5432               *.*                    LISTEN
tcp6       0      0  fe80::aede:48ff:.49152 *.*                    LISTEN
udp4       0      0  *.5353                 *.*
udp4       0      0  *.*                    *.*
`)
	if want := "[127.0.0.1:8080 [::]:3000 [::1]:5432 0.0.0.0:5353]"; fmt.Sprint(got) != want || err != nil {
		t.Errorf("parseNetstat() = %v, %v; want %s", got, err, want)
	}
	if _, err := parseNetstat(header); err == nil {
		t.Error("an empty table was taken for the absence of listeners")
	}
}
