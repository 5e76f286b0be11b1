//go:build linux

// Package stealtest provides fixtures and shared checks for steal backends.
package stealtest

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/test/kit/netnstest"
)

// Source is an arbitrary source address for DialApp.
var Source = netip.MustParseAddrPort("198.51.100.7:50000")

// Timeout bounds waits for a peer.
const Timeout = 10 * time.Second

// Network is a pod's namespace linked to a downstream namespace.
type Network struct {
	Downstream, Pod *netnstest.Namespace
	End             netnstest.End // the pod's end of the link
	DownstreamV4    netip.Addr
}

// NewNetwork returns a Network that lasts until the test ends.
func NewNetwork(t testing.TB) *Network {
	t.Helper()
	n := &Network{Downstream: netnstest.New(t), Pod: netnstest.New(t)}
	downstream, end := netnstest.Connect(t, n.Downstream, n.Pod)
	n.DownstreamV4, n.End = downstream.V4, end
	return n
}

// StartApp starts a server in the pod that responds with name.
func (n *Network) StartApp(t *testing.T, network, address, name string) {
	t.Helper()
	ln, err := netns.Listen(t.Context(), n.Pod.NS, network, address)
	if err != nil {
		t.Fatal(err)
	}
	Serve(t, ln, name)
}

// V4 returns the pod's IPv4 address with port.
func (n *Network) V4(port uint16) netip.AddrPort { return netip.AddrPortFrom(n.End.V4, port) }

// V6 returns the pod's IPv6 address with port.
func (n *Network) V6(port uint16) netip.AddrPort { return netip.AddrPortFrom(n.End.V6, port) }

// Dial connects to addr from the downstream namespace.
func (n *Network) Dial(t *testing.T, addr netip.AddrPort) net.Conn {
	t.Helper()
	return DialIn(t, n.Downstream.NS, addr)
}

// Responder connects to addr and returns the name of the server that responds.
func (n *Network) Responder(t *testing.T, addr netip.AddrPort) string {
	t.Helper()
	conn := n.Dial(t, addr)
	defer conn.Close()
	return ReadName(t, conn)
}

// DialIn connects to addr from ns. The connection is closed when the test ends.
func DialIn(t *testing.T, ns *netns.Handle, addr netip.AddrPort) net.Conn {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Timeout)
	defer cancel()
	conn, err := netns.Dial(ctx, ns, "tcp", addr.String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// Serve responds to every line received on ln with name, until the test ends.
func Serve(t testing.TB, ln net.Listener, name string) {
	var wg sync.WaitGroup
	var mu sync.Mutex
	var conns []net.Conn
	wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if errors.Is(err, steal.ErrNotStolen) {
				continue
			}
			if err != nil {
				return
			}
			mu.Lock()
			conns = append(conns, conn)
			mu.Unlock()
			wg.Go(func() { ServeConn(conn, name) })
		}
	})
	t.Cleanup(func() {
		ln.Close()
		mu.Lock()
		for _, c := range conns {
			c.Close()
		}
		mu.Unlock()
		wg.Wait()
	})
}

// ServeConn is Serve for one connection.
func ServeConn(conn net.Conn, name string) {
	defer conn.Close()
	lines := bufio.NewScanner(conn)
	for lines.Scan() {
		if _, err := fmt.Fprintln(conn, name); err != nil {
			return
		}
	}
}

// TryReadName requests the server's name over conn.
func TryReadName(conn net.Conn, timeout time.Duration) (string, error) {
	if err := conn.SetDeadline(time.Now().Add(timeout)); err != nil {
		return "", err
	}
	if _, err := fmt.Fprintln(conn, "ping"); err != nil {
		return "", err
	}
	line, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return "", err
	}
	return line[:len(line)-1], nil
}

// ReadName is like TryReadName but fails the test on error.
func ReadName(t *testing.T, conn net.Conn) string {
	t.Helper()
	name, err := TryReadName(conn, Timeout)
	if err != nil {
		t.Fatalf("read name from %v: %v", conn.RemoteAddr(), err)
	}
	return name
}

// failOpenDeadline is how soon after a crash or hang new connections must reach the
// application.
const failOpenDeadline = time.Second

// ExpectAppSince dials dst until the application responds. It fails if a connection
// made more than a second after since does not reach it.
func (n *Network) ExpectAppSince(t *testing.T, since time.Time, dst netip.AddrPort) {
	t.Helper()
	for {
		started := time.Now()
		got, err := n.tryResponder(t, dst)
		if got == "app" {
			return
		}
		if late := started.Sub(since); late > failOpenDeadline {
			t.Fatalf("dial %v at %v after the last heartbeat = %q, %v; want app", dst, late, got, err)
		}
	}
}

func (n *Network) tryResponder(t *testing.T, dst netip.AddrPort) (string, error) {
	t.Helper()
	conn, err := netns.Dial(t.Context(), n.Downstream.NS, "tcp", dst.String(), nil)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	// Only a stolen connection that is never accepted takes this long.
	return TryReadName(conn, 100*time.Millisecond)
}

// ModeEnv is the environment variable that carries the mode passed to StartSelf.
const ModeEnv = "TRIVET_STEAL_CHILD"

// StartSelf runs the test binary with ModeEnv set to mode and waits for it to print
// "ready". The process is killed when the test ends.
func StartSelf(t testing.TB, mode string, files []*os.File, attr *syscall.SysProcAttr) *exec.Cmd {
	t.Helper()
	cmd := exec.Command("/proc/self/exe")
	cmd.Env = append(os.Environ(), ModeEnv+"="+mode)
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
		t.Fatalf("%s printed %q, %v; want ready", mode, line, err)
	}
	return cmd
}

// PortString formats port in decimal.
func PortString(port uint16) string { return strconv.Itoa(int(port)) }
