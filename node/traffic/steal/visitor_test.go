package steal

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/node/internal/cgrouptest"
	"trivet/node/traffic/sourceip"
)

// appMain is an app that tells everybody who asks which address accept and
// getpeername gave for them. It says "ready" when it listens.
func appMain(spec string) {
	die := func(err error) {
		fmt.Fprintln(os.Stderr, "app:", err)
		os.Exit(1)
	}
	f := strings.Split(spec, " ")
	ns, err := netns.Open(f[0])
	if err != nil {
		die(err)
	}
	ln, err := netns.Listen(context.Background(), ns, f[1], f[2])
	if err != nil {
		die(err)
	}
	file, err := ln.File()
	if err != nil {
		die(err)
	}
	defer file.Close()
	listener := int(file.Fd()) // and now it blocks
	fmt.Println("ready")
	for {
		fd, accepted, err := unix.Accept4(listener, unix.SOCK_CLOEXEC)
		if err != nil {
			die(err)
		}
		go tell(fd, accepted)
	}
}

func tell(fd int, accepted unix.Sockaddr) {
	f := os.NewFile(uintptr(fd), "visitor")
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		peer, err := unix.Getpeername(fd)
		if err != nil {
			return
		}
		fmt.Fprintf(f, "%v %v\n", address(accepted), address(peer))
	}
}

func address(sa unix.Sockaddr) netip.AddrPort {
	switch sa := sa.(type) {
	case *unix.SockaddrInet4:
		return netip.AddrPortFrom(netip.AddrFrom4(sa.Addr), uint16(sa.Port))
	case *unix.SockaddrInet6:
		return netip.AddrPortFrom(netip.AddrFrom16(sa.Addr), uint16(sa.Port))
	}
	return netip.AddrPort{}
}

// startApp starts an app in the pod and in a cgroup.
func (r *rig) startApp(t testing.TB, cgroup *os.File, network, address string) {
	t.Helper()
	startSelf(t, "app "+strings.Join([]string{r.pod.Path, network, address}, " "), nil,
		&syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(cgroup.Fd())})
}

// startSelf starts the test binary in one of its modes and waits until it is ready.
func startSelf(t testing.TB, mode string, files []*os.File, attr *syscall.SysProcAttr) *exec.Cmd {
	t.Helper()
	cmd := exec.Command("/proc/self/exe")
	cmd.Env = append(os.Environ(), childEnv+"="+mode)
	cmd.Stderr, cmd.ExtraFiles, cmd.SysProcAttr = os.Stderr, files, attr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	if line, err := bufio.NewReader(out).ReadString('\n'); line != "ready\n" {
		t.Fatalf("%s says %q (%v), want ready", mode, line, err)
	}
	return cmd
}

// passOn gives every stolen connection to the app, and the answers of DialApp.
func (r *rig) passOn(t *testing.T) <-chan App {
	t.Helper()
	apps := make(chan App, 64)
	done := make(chan struct{})
	var wg sync.WaitGroup
	go func() {
		defer close(done)
		for {
			conn, err := r.worker.Listener().Accept()
			if err != nil {
				return
			}
			app, err := r.worker.DialApp(t.Context(), OriginalDst(conn), VisitorOf(conn))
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
	t.Cleanup(func() { r.worker.Listener().Close(); <-done; wg.Wait() })
	return apps
}

// TestAppSeesItsVisitors: by accept as by getpeername, whatever the app listens on.
func TestAppSeesItsVisitors(t *testing.T) {
	r := newRig(t)
	cgroup := cgrouptest.New(t)
	apps := r.passOn(t)
	for i, tc := range []struct {
		name, network, listen string
		dst                   []netip.Addr
	}{
		{"IPv4", "tcp4", "", []netip.Addr{r.end.V4}},
		{"IPv6", "tcp6", "", []netip.Addr{r.end.V6}},
		{"both", "tcp", "", []netip.Addr{r.end.V4, r.end.V6}},
		{"loopback", "tcp4", "127.0.0.1", []netip.Addr{r.end.V4}},
	} {
		port := uint16(8000 + i)
		r.startApp(t, cgroup, tc.network, net.JoinHostPort(tc.listen, portString(port)))
		r.arm(t, port)
		for _, dst := range tc.dst {
			conn := r.visit(t, netip.AddrPortFrom(dst, port))
			me := conn.LocalAddr().(*net.TCPAddr).AddrPort()
			want := netip.AddrPortFrom(me.Addr().Unmap(), me.Port())
			got := strings.Fields(ask(t, conn))
			if app := <-apps; app.Hidden != nil {
				t.Error(app.Hidden)
			}
			for _, text := range got {
				if a, err := netip.ParseAddrPort(text); err != nil || netip.AddrPortFrom(a.Addr().Unmap(), a.Port()) != want {
					t.Errorf("%s app at %v takes %v for %v", tc.name, dst, want, got)
					break
				}
			}
			if tc.listen != "" {
				continue
			}
			own := dialIn(t, r.pod.NS, netip.AddrPortFrom(dst, port))
			if got := ask(t, own); !strings.Contains(got, dst.String()) {
				t.Errorf("%s app takes its own pod for %s", tc.name, got)
			}
		}
	}
}

// TestAppWithoutCgroupIsReachedAllTheSame: and we know that it does not see who
// comes.
func TestAppWithoutCgroupIsReachedAllTheSame(t *testing.T) {
	r := newRig(t)
	apps := r.passOn(t)
	r.startApp(t, cgrouptest.Root(t), "tcp", ":8080")
	r.arm(t, 8080)
	var hidden *sourceip.Hidden
	if err := r.worker.HidesVisitors(r.v4(8080)); !errors.As(err, &hidden) || hidden.Reason != sourceip.ReasonNoCgroup {
		t.Errorf("hides visitors because of %v", err)
	}
	if got := ask(t, r.visit(t, r.v4(8080))); !strings.Contains(got, r.end.V4.String()) {
		t.Errorf("the app sees %s, want the pod's address", got)
	}
	if app := <-apps; app.Hidden == nil || app.Hidden.Reason != sourceip.ReasonNoCgroup {
		t.Errorf("hidden because of %v", app.Hidden)
	}
}

// TestVisitorsLeavePortsToTheApp makes more connections than there are ports for.
func TestVisitorsLeavePortsToTheApp(t *testing.T) {
	r := newRig(t)
	r.startApp(t, cgrouptest.New(t), "tcp", ":8080")
	r.pod.Sysctl(t, "ipv4/ip_local_port_range", "50000 50009")
	w := r.adopt(t)
	var apps []App
	for i := range uint16(8) {
		app, err := w.DialApp(t.Context(), r.v4(8080), netip.AddrPortFrom(somebody.Addr(), 1+i))
		if err != nil {
			t.Fatal(err)
		}
		defer app.Conn.Close()
		apps = append(apps, app)
	}
	for i, app := range apps {
		want := fmt.Sprintf("%v]:%d ", somebody.Addr(), 1+i) // in its mapped form
		if i >= 5 {
			want = r.end.V4.String()
			if app.Hidden == nil || app.Hidden.Reason != sourceip.ReasonLimit {
				t.Errorf("number %d is hidden because of %v", i, app.Hidden)
			}
		}
		if got := ask(t, app.Conn); !strings.Contains(got, want) {
			t.Errorf("the app takes number %d for %s, want %s", i, got, want)
		}
	}
}

// BenchmarkDialApp compares what a connection that is passed on costs when the app sees
// its visitor, and when it does not.
func BenchmarkDialApp(b *testing.B) {
	r := newRig(b)
	r.startApp(b, cgrouptest.New(b), "tcp", ":8080")
	unnamed := inside{ns: r.worker.ns, nameless: &sourceip.Hidden{Reason: sourceip.ReasonUnsupported, Err: errors.ErrUnsupported}}
	for name, in := range map[string]*inside{"shown": &r.worker.inside, "hidden": &unnamed} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				app, err := in.DialApp(b.Context(), r.v4(8080), somebody)
				if err != nil || (app.Hidden == nil) != (name == "shown") {
					b.Fatalf("%+v, %v", app, err)
				}
				app.Conn.Close()
			}
		})
	}
}
