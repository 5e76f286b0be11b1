//go:build e2e

package tracer

import (
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/needs"
)

// The kernel allows 64 programs on a cgroup.
func TestManyPodsAreTracedSeparately(t *testing.T) {
	needs.Root(t)
	if _, err := os.Stat("/sys/kernel/btf/vmlinux"); err != nil {
		t.Skip("the kernel has no BTF")
	}
	name, err := os.ReadFile("/proc/self/comm")
	if err != nil {
		t.Fatal(err)
	}
	ns, err := netns.Current()
	if err != nil {
		t.Fatal(err)
	}
	defer ns.Close()
	// start returns the tracer of a pod whose kubelet is this process.
	start := func() (*Tracer, net.Listener) {
		tracer, err := Start(Config{Pod: ns, Kubelet: strings.TrimSpace(string(name))})
		if err != nil {
			t.Fatal(err)
		}
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := errors.Join(tracer.Close(), ln.Close()); err != nil {
				t.Error(err)
			}
		})
		if err := tracer.SetPorts(map[uint16]Port{uint16(ln.Addr().(*net.TCPAddr).Port): {Callers: Kubelet}}); err != nil {
			t.Fatal(err)
		}
		return tracer, ln
	}
	hostile, flooded := start()
	for range 64 {
		start()
	}
	victim, ln := start()
	cookie := probe(t, ln)
	for range 3000 { // each has two sockets, and a map has room for 4096
		probe(t, flooded)
	}
	if got := fmt.Sprint(victim.IsProbe(cookie), hostile.IsProbe(cookie), hostile.IsProbe(probe(t, flooded))); got != "true false true" {
		t.Errorf("IsProbe() for its own pod, another pod and that pod's probe = %s", got)
	}
	if err := victim.Detach(); err != nil || !victim.IsProbe(cookie) {
		t.Errorf("Detach() = %v, and earlier probe is known: %t", err, victim.IsProbe(cookie))
	}
	// The next pod gets the same slot.
	if next, _ := start(); next.IsProbe(probe(t, ln)) {
		t.Error("a pod has inherited the ports of another")
	}
}

// probe connects to ln, and returns the cookie of the accepted socket.
func probe(t *testing.T, ln net.Listener) (cookie uint64) {
	t.Helper()
	caller, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer caller.Close()
	conn, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.(*net.TCPConn).SetLinger(0) // leaves no port in TIME_WAIT
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err == nil {
		_ = raw.Control(func(fd uintptr) { cookie, err = unix.GetsockoptUint64(int(fd), unix.SOL_SOCKET, unix.SO_COOKIE) })
	}
	if err != nil {
		t.Fatal(err)
	}
	return cookie
}
