//go:build e2e

package node_test

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
	"trivet/test/kit/cgrouptest"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
)

// peerAddressApp starts appProcess in pod, in its own cgroup like a container.
func peerAddressApp(t *testing.T, pod *netnstest.Namespace) {
	t.Helper()
	cgroup := cgrouptest.New(t)
	cmd := exec.Command(os.Args[0], appArg, pod.Path)
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(cgroup.Fd())}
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
		t.Fatalf("application printed %q, %v; want ready", line, err)
	}
}

// newPodFixture returns a fixture that uses sk_lookup. Its application greets with
// "app".
func newPodFixture(t *testing.T) *fixture {
	t.Helper()
	return newPodFixtureWith(t, greetingApp)
}

// greetingApp serves in pod's namespace from the test process.
func greetingApp(t *testing.T, pod *netnstest.Namespace) {
	t.Helper()
	ln, err := netns.Listen(t.Context(), pod.NS, "tcp", ":"+strconv.Itoa(appPort))
	if err != nil {
		t.Fatal(err)
	}
	serveGreeting(t, ln, "app")
}

// newPodFixtureWith is like newPodFixture with the given application.
func newPodFixtureWith(t *testing.T, app func(*testing.T, *netnstest.Namespace)) *fixture {
	t.Helper()
	needs.Kernel(t, sklookup.Probe)
	downstream, pod := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, downstream, pod)
	app(t, pod)
	r := newFixture(t, steal.NameSkLookup, fmt.Sprintf("ip: %s, netns: %s", end.V4, pod.Path), "")
	r.netnsPath = pod.Path
	r.dial = func(family int) (net.Conn, error) {
		ip := end.V4
		if family == 6 {
			ip = end.V6
		}
		ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
		defer cancel()
		return netns.Dial(ctx, downstream.NS, "tcp", netip.AddrPortFrom(ip, appPort).String(), nil)
	}
	var err error
	r.agent, err = grpc.NewClient("passthrough:///"+netip.AddrPortFrom(end.V4, agentPort).String(),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return netns.Dial(ctx, downstream.NS, "tcp", addr, nil)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.agent.Close() })
	return r
}
