//go:build e2e

package sklookup

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/test/kit/cgrouptest"
	"trivet/test/kit/stealtest"
)

// startAppProcess runs appMain in the pod and in cgroup.
func (r *fixture) startAppProcess(t testing.TB, cgroup *os.File, network, address string) {
	t.Helper()
	stealtest.StartSelf(t, "app "+strings.Join([]string{r.Pod.Path, network, address}, " "), nil,
		&syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(cgroup.Fd())})
}

// forwardAllToApp proxies every stolen connection to the application and reports
// each result of DialApp.
func (r *fixture) forwardAllToApp(t *testing.T) <-chan steal.App {
	t.Helper()
	apps := make(chan steal.App, 64)
	done := make(chan struct{})
	var wg sync.WaitGroup
	go func() {
		defer close(done)
		for {
			conn, err := r.backend.Listener().Accept()
			if err != nil {
				return
			}
			app, err := r.backend.DialApp(t.Context(), steal.OriginalDst(conn), steal.SourceAddr(conn))
			if err != nil {
				t.Error(err)
				conn.Close()
				continue
			}
			apps <- app
			wg.Go(func() { _, _ = io.Copy(app.Conn, conn); app.Conn.Close() })
			wg.Go(func() { _, _ = io.Copy(conn, app.Conn); conn.Close() })
		}
	}()
	t.Cleanup(func() { r.backend.Listener().Close(); <-done; wg.Wait() })
	return apps
}

func TestSourceAddressIsPreserved(t *testing.T) {
	r := newFixture(t)
	cgroup := cgrouptest.New(t)
	apps := r.forwardAllToApp(t)
	for i, tc := range []struct {
		name, network, listen string
		dst                   []netip.Addr
	}{
		{"IPv4", "tcp4", "", []netip.Addr{r.End.V4}},
		{"IPv6", "tcp6", "", []netip.Addr{r.End.V6}},
		{"both", "tcp", "", []netip.Addr{r.End.V4, r.End.V6}},
		{"pod address", "tcp4", r.End.V4.String(), []netip.Addr{r.End.V4}},
	} {
		port := uint16(8000 + i)
		r.startAppProcess(t, cgroup, tc.network, net.JoinHostPort(tc.listen, stealtest.PortString(port)))
		r.arm(t, port)
		for _, dst := range tc.dst {
			conn := r.Dial(t, netip.AddrPortFrom(dst, port))
			me := conn.LocalAddr().(*net.TCPAddr).AddrPort()
			want := netip.AddrPortFrom(me.Addr().Unmap(), me.Port())
			got := strings.Fields(stealtest.ReadName(t, conn))
			if app := <-apps; app.SourceErr != nil {
				t.Error(app.SourceErr)
			}
			for _, text := range got {
				if a, err := netip.ParseAddrPort(text); err != nil || netip.AddrPortFrom(a.Addr().Unmap(), a.Port()) != want {
					t.Errorf("%s: application at %v saw source %v as %v", tc.name, dst, want, got)
					break
				}
			}
			if tc.listen != "" {
				continue
			}
			ownPort := stealtest.DialIn(t, r.Pod.NS, netip.AddrPortFrom(dst, port))
			if got := stealtest.ReadName(t, ownPort); !strings.Contains(got, dst.String()) {
				t.Errorf("%s: source of pod-local connection = %s, want the pod's address", tc.name, got)
			}
			<-apps
		}
	}
}

func TestSourceAddressInRootCgroup(t *testing.T) {
	r := newFixture(t)
	r.forwardAllToApp(t)
	r.startAppProcess(t, cgrouptest.Root(t), "tcp", ":8080")
	r.arm(t, 8080)
	conn := r.Dial(t, r.V4(8080))
	if got, want := stealtest.ReadName(t, conn), conn.LocalAddr().(*net.TCPAddr).IP.String(); !strings.Contains(got, want) {
		t.Errorf("source = %s, want %s", got, want)
	}
}

// A connection has its caller's address, or is not made.
func TestSourcePortExhaustion(t *testing.T) {
	r := newFixture(t)
	r.startAppProcess(t, cgrouptest.New(t), "tcp", ":8080")
	r.Pod.Sysctl(t, "ipv4/ip_local_port_range", "50000 50009")
	w := r.adopt(t)
	for i := range uint16(11) {
		app, err := w.DialApp(t.Context(), r.V4(8080), netip.AddrPortFrom(stealtest.Source.Addr(), 1+i))
		if i == 10 && errors.Is(err, steal.ErrNoPort) {
			return
		} else if err != nil {
			t.Fatal(err)
		}
		defer app.Conn.Close()
		want := fmt.Sprintf("%v]:%d ", stealtest.Source.Addr(), 1+i) // in its mapped form
		if got := stealtest.ReadName(t, app.Conn); !strings.Contains(got, want) {
			t.Errorf("connection %d: source = %s, want %s", i, got, want)
		}
	}
	t.Error("there are more connections than ports")
}

// An application that is behind accepts a connection, and reads its request, after the node has closed it.
func TestSourceAddressOfLateAccept(t *testing.T) {
	r := newFixture(t)
	ln, err := netns.Listen(t.Context(), r.Pod.NS, "tcp", ":8080")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	const callers = 9000
	for i := range uint16(callers) {
		source := netip.AddrPortFrom(stealtest.Source.Addr(), 1+i)
		app, err := r.backend.DialApp(t.Context(), r.V4(8080), source)
		if err != nil {
			t.Fatal(err)
		}
		_, _ = io.WriteString(app.Conn, "request")
		app.Conn.Close()
		conn, err := ln.Accept()
		if err != nil {
			t.Fatal(err)
		}
		if got := steal.SourceAddr(conn); got != source {
			t.Fatalf("source = %v, want %v", got, source)
		}
		conn.Close()
	}
}

// BenchmarkDialApp measures the cost of preserving the source address.
func BenchmarkDialApp(b *testing.B) {
	r := newFixture(b)
	r.startAppProcess(b, cgrouptest.New(b), "tcp", ":8080")
	b.Run("preserved", func(b *testing.B) {
		for b.Loop() {
			app, err := r.backend.DialApp(b.Context(), r.V4(8080), stealtest.Source)
			if err != nil || app.SourceErr != nil {
				b.Fatalf("DialApp() = %+v, %v", app, err)
			}
			app.Conn.Close()
		}
	})
	b.Run("plain", func(b *testing.B) {
		for b.Loop() {
			conn, err := netns.Dial(b.Context(), r.Pod.NS, "tcp", r.V4(8080).String(), nil)
			if err != nil {
				b.Fatal(err)
			}
			conn.Close()
		}
	})
}
