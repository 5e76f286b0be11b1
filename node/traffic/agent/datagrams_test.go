package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/node/internal/managertest"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
	"trivet/test/wait"
	"trivet/tunnel"
)

// The ports of the pod in these tests: a name server's, and another one.
const (
	namePort  = 53
	otherPort = 514
)

// udpRig is a rig whose pod has a network namespace, in which datagrams are stolen.
type udpRig struct {
	*rig
	visitor, ns *netnstest.Namespace
	addr        netip.Addr
}

func newUDPRig(t *testing.T, tunnels TunnelsConfig) *udpRig {
	t.Helper()
	var unsupported *steal.ErrUnsupported
	if err := steal.Probe(); errors.As(err, &unsupported) {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	r := &udpRig{visitor: netnstest.New(t), ns: netnstest.New(t)}
	_, end := netnstest.Connect(t, r.visitor, r.ns)
	r.addr = end.V4
	beat, err := steal.NewBeat()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { beat.Close() })
	att, err := steal.Attach(r.ns.NS, beat, steal.Options{StaleAfter: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { att.Close() })
	r.rig = newRig(t, rigOptions{tunnels: tunnels, wrap: func(attachFunc) attachFunc {
		return func(context.Context, *workload.Pod) (steal.Backend, error) {
			files, err := att.Files()
			if err != nil {
				return nil, err
			}
			w, err := steal.Adopt(files)
			if err != nil {
				return nil, err
			}
			return w, w.Beat()
		}
	}})
	return r
}

// named starts an app that answers datagrams with its name and what they say, and
// returns its address. A nil namespace is the test's own.
func named(t *testing.T, ns *netnstest.Namespace, address, name string) *net.UDPConn {
	t.Helper()
	var conn net.PacketConn
	listen := func() (err error) {
		conn, err = net.ListenPacket("udp4", address)
		return err
	}
	if ns != nil {
		inside := listen
		listen = func() error { return ns.NS.Do(inside) }
	}
	if err := listen(); err != nil {
		t.Fatal(err)
	}
	netnstest.Answer(t, conn.(*net.UDPConn), name)
	return conn.(*net.UDPConn)
}

// laptop is an owner whose process answers with a name.
func laptop(t *testing.T, name string) managertest.TunnelFunc {
	return managertest.Owner(named(t, nil, "127.0.0.1:0", name).LocalAddr().String())
}

// over makes an intercept one of a UDP port.
func over(port int32) func(*manager.InterceptInfo) {
	return func(i *manager.InterceptInfo) { i.Spec.Protocol, i.Spec.ContainerPort = "UDP", port }
}

// newVisitor makes a socket that takes answers from one port of the pod alone.
func (r *udpRig) newVisitor(port uint16) net.Conn {
	r.t.Helper()
	conn, err := netns.Dial(r.t.Context(), r.visitor.NS, "udp", netip.AddrPortFrom(r.addr, port).String(), nil)
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { conn.Close() })
	return conn
}

// says sends text and returns the answer, "" if there is none in time. Late answers
// to something else are none.
func says(t *testing.T, conn net.Conn, text string, within time.Duration) string {
	t.Helper()
	if _, err := conn.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
	if err := conn.SetReadDeadline(time.Now().Add(within)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 100)
	for {
		n, err := conn.Read(b)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			return ""
		case err != nil:
			t.Fatal(err)
		case strings.HasSuffix(string(b[:n]), " "+text):
			return string(b[:n])
		}
	}
}

const long = 20 * time.Second

// TestFlowFollowsItsPort: one socket of a visitor, which knows nothing of any
// connection, reaches whoever has the port at the moment.
func TestFlowFollowsItsPort(t *testing.T) {
	t.Parallel()
	r := newUDPRig(t, TunnelsConfig{})
	named(t, r.ns, ":514", "app")
	one, two := laptop(t, "one"), laptop(t, "two")
	r.manager.OnTunnel(func(s *managertest.Server, info tunnel.StreamInfo, client string, stream tunnel.Stream) error {
		if client == "client-2" {
			return two(s, info, client, stream)
		}
		return one(s, info, client, stream)
	})
	visitor, asked := r.newVisitor(otherPort), 0
	becomes := func(want string) {
		t.Helper()
		// What is sent while the port changes hands may be lost.
		wait.Until(t, "an answer of "+want, func() bool {
			asked++
			text := fmt.Sprint(asked)
			return says(t, visitor, text, 300*time.Millisecond) == want+" "+text
		})
		if got := says(t, visitor, "again", long); got != want+" again" {
			t.Errorf("the next answer is %q, want that of %s", got, want)
		}
	}
	becomes("app")
	r.activate(over(otherPort))
	becomes("one")
	r.manager.SetIntercepts(managertest.Intercept("client-2", "one", "echo", over(otherPort)))
	r.awaitActive("client-2:one")
	becomes("two")
	r.manager.SetIntercepts()
	becomes("app")
	r.awaitCount(outTunnel, whyClean, 2)
}

// TestDatagramsOfAnAbsentOwnerReachTheApp in time for a resolver that asks again
// after five seconds; with replace nobody gets them.
func TestDatagramsOfAnAbsentOwnerReachTheApp(t *testing.T) {
	t.Parallel()
	for name, replace := range map[string]bool{"app": false, "": true} {
		t.Run("answered by "+name, func(t *testing.T) {
			t.Parallel()
			r := newUDPRig(t, TunnelsConfig{})
			named(t, r.ns, ":53", "app")
			r.manager.OnTunnel(managertest.Silent)
			r.activate(over(namePort), func(i *manager.InterceptInfo) { i.Spec.Replace = replace })
			want, why, out := "app x", whyOwnerAway, outApp
			if replace {
				want, why, out = "", whyReplaced, outReset
			}
			began := time.Now()
			if got := says(t, r.newVisitor(namePort), "x", HoldFlowFor+2*time.Second); got != want {
				t.Errorf("answer %q, want %q", got, want)
			}
			t.Logf("after %v", time.Since(began).Round(time.Millisecond))
			r.awaitCount(out, why, 1)
		})
	}
}

// TestFlowLeavesTheApp when somebody has the port who answers.
func TestFlowLeavesTheApp(t *testing.T) {
	t.Parallel()
	r := newUDPRig(t, TunnelsConfig{})
	named(t, r.ns, ":514", "app")
	two := laptop(t, "two")
	r.manager.OnTunnel(func(s *managertest.Server, info tunnel.StreamInfo, client string, stream tunnel.Stream) error {
		if client == "client-2" {
			return two(s, info, client, stream)
		}
		return managertest.Silent(s, info, client, stream)
	})
	r.activate(over(otherPort))
	visitor := r.newVisitor(otherPort)
	if got := says(t, visitor, "x", long); got != "app x" {
		t.Fatalf("answer %q", got)
	}
	began := time.Now()
	if got := says(t, visitor, "y", long); got != "app y" || time.Since(began) >= HoldFlowFor {
		t.Errorf("the next datagram is answered by %q after %v, want it not held again", got, time.Since(began))
	}
	r.manager.SetIntercepts(managertest.Intercept("client-2", "one", "echo", over(otherPort)))
	r.awaitActive("client-2:one")
	wait.Until(t, "an answer of the new owner", func() bool { return says(t, visitor, "z", 300*time.Millisecond) == "two z" })
	r.awaitCount(outApp, whyOwnerAway, 1)
}

func TestQuietFlowEnds(t *testing.T) {
	t.Parallel()
	r := newUDPRig(t, TunnelsConfig{IdleFlow: 300 * time.Millisecond})
	r.manager.OnTunnel(laptop(t, "laptop"))
	r.activate(over(otherPort))
	visitor := r.newVisitor(otherPort)
	for n := range 2 {
		if got := says(t, visitor, "x", long); got != "laptop x" {
			t.Fatalf("answer %q", got)
		}
		r.awaitCount(outTunnel, whyClean, float64(n+1))
	}
}

// TestAppWithAConnectedSocketIsRefused: its owner is told why.
func TestAppWithAConnectedSocketIsRefused(t *testing.T) {
	t.Parallel()
	r := newUDPRig(t, TunnelsConfig{})
	app := named(t, r.ns, ":53", "app")
	rc, err := app.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var connErr error
	err = rc.Control(func(fd uintptr) {
		connErr = unix.Connect(int(fd), &unix.SockaddrInet4{Addr: r.addr.Prev().As4(), Port: 5000})
	})
	if err := errors.Join(err, connErr); err != nil {
		t.Fatal(err)
	}
	r.manager.SetIntercepts(managertest.Intercept("client-1", "one", "echo", over(namePort)))
	r.manager.Await("the refusal", func(s managertest.State) bool {
		i := s.Intercepts["client-1:one"]
		return i.GetDisposition() == manager.InterceptDispositionType_AGENT_ERROR &&
			strings.Contains(i.GetMessage(), "cannot intercept port 53/UDP") && strings.Contains(i.GetMessage(), steal.ErrConnected.Error())
	})
}

// TestUDPNeedsTheKernel: a pod with a listener in front of it has none for UDP.
func TestUDPNeedsTheKernel(t *testing.T) {
	t.Parallel()
	r := newRig(t, rigOptions{})
	r.manager.SetIntercepts(managertest.Intercept("client-1", "one", "echo", over(namePort)))
	r.manager.Await("the refusal", func(s managertest.State) bool {
		return strings.Contains(s.Intercepts["client-1:one"].GetMessage(), steal.ErrOnlyTCP.Error())
	})
}
