//go:build e2e

package netns_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/netnstest"
)

// threadNS returns the inode of the calling thread's namespace.
func threadNS(t *testing.T) uint64 {
	t.Helper()
	var st unix.Stat_t
	if err := unix.Stat("/proc/thread-self/ns/net", &st); err != nil {
		t.Fatal(err)
	}
	return st.Ino
}

func TestDo(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	orig := threadNS(t)
	var inside uint64
	var first bool
	if err := ns.NS.Do(func() error {
		inside = threadNS(t)
		first = unix.Gettid() == unix.Getpid()
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	if inside != ns.NS.ID().Ino {
		t.Errorf("inside: namespace %d, want %d", inside, ns.NS.ID().Ino)
	}
	if first {
		t.Error("Do() ran on the main thread")
	}
	if now := threadNS(t); now != orig {
		t.Errorf("after: namespace %d, want %d", now, orig)
	}
}

// No thread may remain in the namespace after concurrent use.
func TestThreadsRestored(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	orig := threadNS(t)
	var wg sync.WaitGroup
	for range 64 {
		wg.Go(func() {
			ln, err := netns.Listen(context.Background(), ns.NS, "tcp", ":0")
			if err != nil {
				t.Error(err)
				return
			}
			ln.Close()
		})
	}
	wg.Wait()
	tasks, err := os.ReadDir("/proc/self/task")
	if err != nil {
		t.Fatal(err)
	}
	for _, task := range tasks {
		var st unix.Stat_t
		err := unix.Stat("/proc/self/task/"+task.Name()+"/ns/net", &st)
		if errors.Is(err, unix.ENOENT) {
			continue // the thread exited
		}
		if err != nil {
			t.Fatal(err)
		}
		if st.Ino != orig {
			t.Errorf("thread %s is in namespace %d, want %d", task.Name(), st.Ino, orig)
		}
	}
}

func TestDoError(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	want := errors.New("inner")
	if err := ns.NS.Do(func() error { return want }); err != want {
		t.Errorf("got %v, want %v", err, want)
	}
	if err := ns.NS.Do(func() error { runtime.Goexit(); return nil }); err == nil {
		t.Error("Do() = nil after runtime.Goexit, want an error")
	}
}

func TestClosedHandleFails(t *testing.T) {
	netnstest.Require(t)
	h, err := netns.New()
	if err != nil {
		t.Fatal(err)
	}
	h.Close()
	called := false
	if err := h.Do(func() error { called = true; return nil }); !errors.Is(err, os.ErrClosed) || called {
		t.Errorf("got %v (called %v), want ErrClosed and no call", err, called)
	}
	if _, err := h.File(); !errors.Is(err, os.ErrClosed) {
		t.Errorf("File: %v, want ErrClosed", err)
	}
}

func TestID(t *testing.T) {
	netnstest.Require(t)
	a, b := netnstest.New(t), netnstest.New(t)
	byPath, err := netns.Open(a.Path)
	if err != nil {
		t.Fatal(err)
	}
	defer byPath.Close()
	f, err := a.NS.File()
	if err != nil {
		t.Fatal(err)
	}
	byFile, err := netns.FromFile(f)
	if err != nil {
		t.Fatal(err)
	}
	defer byFile.Close()
	if byPath.ID() != a.NS.ID() || byFile.ID() != a.NS.ID() || a.NS.ID() == b.NS.ID() {
		t.Errorf("ids: a %v, by path %v, by file %v, b %v", a.NS.ID(), byPath.ID(), byFile.ID(), b.NS.ID())
	}
}

func TestListenFamilies(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	for _, tc := range []struct {
		network, address string
		v4, v6           bool
	}{
		{"tcp", ":0", true, true},
		{"tcp", "[::]:0", true, true},
		{"tcp4", ":0", true, false},
		{"tcp6", ":0", false, true},
		{"tcp", "127.0.0.1:0", true, false},
		{"tcp", "[::1]:0", false, true},
	} {
		t.Run(tc.network+" "+tc.address, func(t *testing.T) {
			ln, err := netns.Listen(t.Context(), ns.NS, tc.network, tc.address)
			if err != nil {
				t.Fatal(err)
			}
			defer ln.Close()
			port := strconv.Itoa(ln.Addr().(*net.TCPAddr).Port)
			for host, want := range map[string]bool{"127.0.0.1": tc.v4, "::1": tc.v6} {
				conn, err := netns.Dial(t.Context(), ns.NS, "tcp", net.JoinHostPort(host, port), nil)
				if err == nil {
					conn.Close()
				}
				if got := err == nil; got != want {
					t.Errorf("dial %s: reachable %v, want %v (%v)", host, got, want, err)
				}
			}
			if err := checkPlainTCP(ln); err != nil {
				t.Error(err)
			}
		})
	}
}

func checkPlainTCP(ln *net.TCPListener) error {
	rc, err := ln.SyscallConn()
	if err != nil {
		return err
	}
	var proto int
	var serr error
	if err := rc.Control(func(fd uintptr) {
		proto, serr = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_PROTOCOL)
	}); err != nil {
		return err
	}
	if serr == nil && proto != unix.IPPROTO_TCP {
		return errors.New("protocol " + strconv.Itoa(proto) + ", want TCP")
	}
	return serr
}

func TestNamespaceCannotEnlargeReadBuffers(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t).NS
	err := ns.Do(func() error {
		return errors.Join(os.WriteFile("/proc/sys/net/ipv4/tcp_rmem", []byte("4096 1073741824 1073741824"), 0),
			os.WriteFile("/proc/sys/net/ipv4/tcp_fin_timeout", []byte("1000000"), 0))
	})
	if err != nil {
		t.Fatal(err)
	}
	ln, err := netns.Listen(t.Context(), ns, "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	dialed, err := netns.Dial(t.Context(), ns, "tcp", ln.Addr().String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer dialed.Close()
	accepted, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer accepted.Close()
	for name, conn := range map[string]net.Conn{"dialed": dialed, "accepted": accepted} {
		raw, _ := conn.(syscall.Conn).SyscallConn()
		_ = raw.Control(func(fd uintptr) {
			if size, err := unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF); err != nil || size > 512<<10 {
				t.Errorf("the %s socket can receive %d bytes, %v; want at most 512 KiB", name, size, err)
			}
			if seconds, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_LINGER2); err != nil || seconds != 60 {
				t.Errorf("once closed, the %s socket waits %d s for a FIN, %v; want 60", name, seconds, err)
			}
		})
	}
}

func TestAddressesMustBeLiteral(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	for _, tc := range []struct{ network, address string }{
		{"tcp", "localhost:80"},
		{"tcp", "127.0.0.1:http"},
		{"tcp4", "[::1]:80"},
		{"tcp6", "127.0.0.1:80"},
		{"sctp", "127.0.0.1:80"},
		{"udp4", "[::1]:80"},
		{"tcp", "127.0.0.1"},
	} {
		if conn, err := netns.Dial(t.Context(), ns.NS, tc.network, tc.address, nil); err == nil {
			conn.Close()
			t.Errorf("Dial(%q, %q) succeeded, want an error", tc.network, tc.address)
		} else if errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("Dial(%q, %q) attempted to connect", tc.network, tc.address)
		}
		if ln, err := netns.Listen(t.Context(), ns.NS, tc.network, tc.address); err == nil {
			ln.Close()
			t.Errorf("Listen(%q, %q) succeeded, want an error", tc.network, tc.address)
		}
	}
}

func TestControlCanBindTheSource(t *testing.T) {
	netnstest.Require(t)
	client, pod := netnstest.New(t), netnstest.New(t)
	from, to := netnstest.Connect(t, client, pod)
	second := netip.MustParseAddr(from.V4.String() + "0") // 10.77.X.10
	client.AddAddress(t, from.Iface, netip.PrefixFrom(second, 24))
	ln, err := netns.Listen(t.Context(), pod.NS, "tcp", ":80")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	orig := threadNS(t)
	conn, err := netns.Dial(t.Context(), client.NS, "tcp4", netip.AddrPortFrom(to.V4, 80).String(),
		func(_, _ string, c syscall.RawConn) error {
			if now := threadNS(t); now != orig {
				t.Errorf("control runs in namespace %d, want %d", now, orig)
			}
			sa, err := netns.Sockaddr(netip.AddrPortFrom(second, 0))
			if err != nil {
				return err
			}
			var berr error
			if err := c.Control(func(fd uintptr) { berr = unix.Bind(int(fd), sa) }); err != nil {
				return err
			}
			return berr
		})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if got := conn.LocalAddr().(*net.TCPAddr).AddrPort().Addr(); got != second {
		t.Errorf("source %v, want %v", got, second)
	}
}

func TestControlErrorEndsTheDial(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	want := errors.New("no")
	conn, err := netns.Dial(t.Context(), ns.NS, "tcp", "127.0.0.1:80",
		func(string, string, syscall.RawConn) error { return want })
	if !errors.Is(err, want) {
		t.Errorf("got %v, %v, want %v", conn, err, want)
	}
}

func TestWaitingDialHoldsNoThread(t *testing.T) {
	netnstest.Require(t)
	client, pod := netnstest.New(t), netnstest.New(t)
	_, to := netnstest.Connect(t, client, pod)
	// With the link down, dials hang.
	pod.SetUp(t, to.Iface, false)

	const dials = 200
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	started := make(chan struct{}, dials)
	var wg sync.WaitGroup
	for range dials {
		wg.Go(func() {
			conn, err := netns.Dial(ctx, client.NS, "tcp", netip.AddrPortFrom(to.V4, 80).String(),
				func(string, string, syscall.RawConn) error { started <- struct{}{}; return nil })
			if err == nil {
				conn.Close()
				t.Error("Dial() succeeded with the link down")
			}
		})
	}
	for range dials {
		select {
		case <-started:
		case <-time.After(20 * time.Second):
			t.Fatal("dials did not run concurrently")
		}
	}
	tasks, err := os.ReadDir("/proc/self/task")
	if err != nil {
		t.Fatal(err)
	}
	if len(tasks) >= dials {
		t.Errorf("%d threads for %d waiting dials", len(tasks), dials)
	}
	cancel()
	wg.Wait()
}

// With the destination as the only ephemeral port, the socket connects to itself.
// net.Dialer's retry must not escape the namespace.
func TestDialDoesNotConnectToItself(t *testing.T) {
	netnstest.Require(t)
	ns := netnstest.New(t)
	ns.Sysctl(t, "ipv4/ip_local_port_range", "50000 50000")
	conn, err := netns.Dial(t.Context(), ns.NS, "tcp", "127.0.0.1:50000", nil)
	if err == nil {
		t.Errorf("connected from %v to %v", conn.LocalAddr(), conn.RemoteAddr())
		conn.Close()
	} else if !errors.Is(err, unix.EADDRNOTAVAIL) {
		t.Errorf("got %v, want EADDRNOTAVAIL", err)
	}
}

func TestNewNamespaceIsEmpty(t *testing.T) {
	netnstest.Require(t)
	h, err := netns.New()
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	current, err := netns.Current()
	if err != nil {
		t.Fatal(err)
	}
	defer current.Close()
	if h.ID() == current.ID() {
		t.Fatal("the new namespace is the current one")
	}
	var names []string
	if err := h.Do(func() error {
		ifs, err := net.Interfaces()
		for _, i := range ifs {
			names = append(names, i.Name)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	if len(names) != 1 || names[0] != "lo" {
		t.Errorf("interfaces %v, want only lo", names)
	}
}

func BenchmarkDial(b *testing.B) {
	netnstest.Require(b)
	ns := netnstest.New(b)
	ln, err := netns.Listen(b.Context(), ns.NS, "tcp", ":0")
	if err != nil {
		b.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			conn.Close()
		}
	}()
	defer func() { ln.Close(); <-done }()
	address := net.JoinHostPort("127.0.0.1", strconv.Itoa(ln.Addr().(*net.TCPAddr).Port))
	b.ReportAllocs()
	for b.Loop() {
		conn, err := netns.Dial(b.Context(), ns.NS, "tcp", address, nil)
		if err != nil {
			b.Fatal(err)
		}
		conn.Close()
	}
}
