//go:build e2e

package sklookup

import (
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/udp"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/stealtest"
)

// udpApp starts a server in the pod that echoes datagrams prefixed with name. Its
// socket is connected if connect is valid.
func (r *fixture) udpApp(t *testing.T, network, address, name string, connect netip.AddrPort) {
	t.Helper()
	conn := r.packetConn(t, r.Pod.NS, network, address)
	if connect.IsValid() {
		rc, err := conn.SyscallConn()
		if err != nil {
			t.Fatal(err)
		}
		sa, err := netns.Sockaddr(connect)
		if err != nil {
			t.Fatal(err)
		}
		var connErr error
		if err := errors.Join(rc.Control(func(fd uintptr) { connErr = unix.Connect(int(fd), sa) }), connErr); err != nil {
			t.Fatal(err)
		}
	}
	netnstest.EchoUDP(t, conn, name)
}

// packetConn opens an unconnected UDP socket in ns.
func (r *fixture) packetConn(t *testing.T, ns *netns.Handle, network, address string) *net.UDPConn {
	t.Helper()
	var conn net.PacketConn
	err := ns.Do(func() (err error) {
		conn, err = net.ListenPacket(network, address)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn.(*net.UDPConn)
}

// dialUDP returns a downstream socket connected to addr.
func (r *fixture) dialUDP(t *testing.T, addr netip.AddrPort) net.Conn {
	t.Helper()
	conn, err := netns.Dial(t.Context(), r.Downstream.NS, "udp", addr.String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// exchangeUDP sends text and returns the reply.
func exchangeUDP(t *testing.T, conn net.Conn, text string) string {
	t.Helper()
	if err := conn.SetDeadline(time.Now().Add(stealtest.Timeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, udp.MaxSize)
	n, err := conn.Read(b)
	if err != nil {
		t.Fatalf("no reply from %v: %v", conn.RemoteAddr(), err)
	}
	return string(b[:n])
}

// echoStolen echoes stolen datagrams with the prefix "steal" until the test ends.
func (r *fixture) echoStolen(t *testing.T) {
	t.Helper()
	d := r.backend.Datagrams()
	done := make(chan struct{})
	go func() {
		defer close(done)
		b := make([]byte, udp.MaxSize)
		for {
			n, downstream, dst, err := d.Receive(b)
			if errors.Is(err, udp.ErrDiscarded) {
				continue
			}
			if err != nil {
				return
			}
			if err := d.Reply(append([]byte("steal "), b[:n]...), dst, downstream); err != nil {
				t.Errorf("reply to %v: %v", downstream, err)
			}
		}
	}()
	t.Cleanup(func() {
		if err := d.SetReadDeadline(time.Now()); err != nil {
			t.Error(err)
		}
		<-done
	})
}

func udpKeys(port uint16) [2]steal.Key {
	keys := steal.AnyAddress(port)
	for i := range keys {
		keys[i].Protocol = steal.UDP
	}
	return keys
}

func (r *fixture) armUDP(t *testing.T, port uint16) {
	t.Helper()
	for _, k := range udpKeys(port) {
		if err := r.backend.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
}

// The downstream sockets are connected, which verifies the source address of
// replies.
func TestDatagramsAreStolenAndAnswered(t *testing.T) {
	r := newFixture(t)
	for _, app := range []struct{ network, address string }{
		{"udp", ":53"}, {"udp4", r.V4(54).String()}, {"udp6", r.V6(55).String()}, {"udp4", ":56"},
	} {
		r.udpApp(t, app.network, app.address, "app", netip.AddrPort{})
	}
	r.echoStolen(t)
	dsts := []netip.AddrPort{r.V4(53), r.V6(53), r.V4(54), r.V6(55), r.V4(56)}
	expect := func(want string) {
		t.Helper()
		for _, dst := range dsts {
			for range 3 {
				if got := exchangeUDP(t, r.dialUDP(t, dst), "ping"); got != want+" ping" {
					t.Errorf("%v: %q, want %s", dst, got, want)
				}
			}
		}
	}
	expect("app")
	for _, dst := range dsts {
		r.armUDP(t, dst.Port())
	}
	expect("steal")
	for _, dst := range dsts {
		for _, k := range udpKeys(dst.Port()) {
			if err := r.backend.Disarm(k); err != nil {
				t.Fatal(err)
			}
		}
	}
	expect("app")
}

func TestProtocolsAreArmedSeparately(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":53", "app")
	r.udpApp(t, "udp", ":53", "app", netip.AddrPort{})
	stealtest.Serve(t, r.backend.Listener(), "steal")
	r.echoStolen(t)
	r.armUDP(t, 53)
	if got := r.Responder(t, r.V4(53)); got != "app" {
		t.Errorf("TCP responder = %s, want app", got)
	}
	if got := exchangeUDP(t, r.dialUDP(t, r.V4(53)), "x"); got != "steal x" {
		t.Errorf("UDP reply = %q, want it stolen", got)
	}
}

// These datagrams are fragmented in both directions.
func TestLargeDatagrams(t *testing.T) {
	r := newFixture(t)
	r.echoStolen(t)
	r.armUDP(t, 53)
	const prefix = len("steal ")
	for dst, size := range map[netip.AddrPort]int{r.V4(53): 65507, r.V6(53): 65507} {
		conn := r.dialUDP(t, dst)
		for _, n := range []int{0, 1, 1471, 1473, size - prefix} {
			text := strings.Repeat("0123456789", n/10+1)[:n]
			if got := exchangeUDP(t, conn, text); got != "steal "+text {
				t.Errorf("%v: %d bytes came back as %d", dst, n, len(got)-prefix)
			}
		}
	}
	d := r.backend.Datagrams()
	if err := d.Reply(make([]byte, 65508), r.V4(53), r.V4(1)); !errors.Is(err, syscall.EMSGSIZE) {
		t.Errorf("Reply(65508 bytes, IPv4) = %v, want EMSGSIZE", err)
	}
	if err := d.Reply(make([]byte, udp.MaxSize+1), r.V6(53), r.V6(1)); !errors.Is(err, syscall.EMSGSIZE) {
		t.Errorf("Reply(%d bytes, IPv6) = %v, want EMSGSIZE", udp.MaxSize+1, err)
	}
}

func TestPodsOwnDatagramsReachTheApp(t *testing.T) {
	r := newFixture(t)
	r.udpApp(t, "udp", ":53", "app", netip.AddrPort{})
	r.echoStolen(t)
	r.armUDP(t, 53)
	for _, dst := range []netip.AddrPort{r.V4(53), r.V6(53)} {
		app, err := r.backend.Datagrams().DialApp(t.Context(), dst)
		if err != nil {
			t.Fatal(err)
		}
		defer app.Close()
		if got := exchangeUDP(t, app, "x"); got != "app x" {
			t.Errorf("%v from the pod: %q", dst, got)
		}
	}
	// Datagrams sent to the backend's own port are ignored.
	ownPort := r.backend.datagrams.Port()
	if _, err := r.dialUDP(t, r.V4(ownPort)).Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	if got := exchangeUDP(t, r.dialUDP(t, r.V4(53)), "x"); got != "steal x" {
		t.Errorf("from outside: %q", got)
	}
	if err := r.backend.Arm(udpKeys(ownPort)[0]); err == nil {
		t.Error("Arm accepted the backend's own port")
	}
}

// The kernel does not run sk_lookup for the peer of a connected socket.
func TestConnectedSocketsKeepTheirPeers(t *testing.T) {
	r := newFixture(t)
	r.echoStolen(t)
	peer := r.packetConn(t, r.Downstream.NS, "udp4", ":0")
	downstream := netip.AddrPortFrom(r.DownstreamV4, peer.LocalAddr().(*net.UDPAddr).AddrPort().Port())
	r.udpApp(t, "udp4", r.V4(53).String(), "app", downstream)
	for _, k := range udpKeys(53) {
		if err := r.backend.Arm(k); !errors.Is(err, steal.ErrConnected) {
			t.Errorf("arm %v: %v, want ErrConnected", k, err)
		}
	}
	// Once an unconnected socket exists too, other sources are stolen.
	r.udpApp(t, "udp6", "[::]:53", "open", netip.AddrPort{})
	r.armUDP(t, 53)
	if got := exchangeUDP(t, r.dialUDP(t, r.V4(53)), "x"); got != "steal x" {
		t.Errorf("reply to another source = %q, want it stolen", got)
	}
	if _, err := peer.WriteToUDPAddrPort([]byte("x"), r.V4(53)); err != nil {
		t.Fatal(err)
	}
	if err := peer.SetReadDeadline(time.Now().Add(stealtest.Timeout)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 16)
	if n, _, err := peer.ReadFromUDPAddrPort(b); err != nil || string(b[:n]) != "app x" {
		t.Errorf("reply to connected peer = %q, %v; want it from the application", b[:n], err)
	}
}

func TestDatagramsGoToTheAppWithoutAHeartbeat(t *testing.T) {
	r := newBareFixture(t, steal.Options{})
	r.backend = r.adopt(t)
	r.udpApp(t, "udp", ":53", "app", netip.AddrPort{})
	r.echoStolen(t)
	r.armUDP(t, 53)
	now, err := monotonic()
	if err != nil {
		t.Fatal(err)
	}
	for name, tc := range map[string]struct {
		beat uint64
		want string
	}{
		"never":         {0, "app"},
		"too old":       {now - uint64(2*steal.DefaultStaleAfter), "app"},
		"in the future": {now + uint64(time.Hour), "app"},
	} {
		if err := r.beat.put(tc.beat); err != nil {
			t.Fatal(err)
		}
		for _, dst := range []netip.AddrPort{r.V4(53), r.V6(53)} {
			if got := exchangeUDP(t, r.dialUDP(t, dst), "x"); got != tc.want+" x" {
				t.Errorf("heartbeat %s, %v: %q, want %s", name, dst, got, tc.want)
			}
		}
	}
}

func TestOverrunIsCounted(t *testing.T) {
	r := newFixture(t)
	r.armUDP(t, 53)
	conn := r.dialUDP(t, r.V4(53))
	big := make([]byte, 1400)
	for sent := 0; ; sent++ {
		if _, err := conn.Write(big); err != nil {
			t.Fatal(err)
		}
		overrun, err := r.att.Overrun()
		if err != nil {
			t.Fatal(err)
		}
		if overrun > 0 {
			return
		}
		if sent > 1<<20 {
			t.Fatalf("none of %d datagrams was dropped", sent)
		}
	}
}

func TestClosedDatagrams(t *testing.T) {
	r := newFixture(t)
	r.armUDP(t, 53)
	d := r.backend.Datagrams()
	ended := make(chan error)
	go func() {
		_, _, _, err := d.Receive(make([]byte, 1))
		ended <- err
	}()
	if err := r.backend.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; !errors.Is(err, os.ErrClosed) {
		t.Errorf("Receive: %v, want ErrClosed", err)
	}
	if err := d.Reply(nil, r.V4(53), r.V4(1)); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Reply: %v, want ErrClosed", err)
	}
	if err := r.backend.datagrams.EnableReplies(); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Open: %v, want ErrClosed", err)
	}
}
