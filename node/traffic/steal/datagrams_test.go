package steal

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

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/node/traffic/udp"
)

// udpApp is an app in the pod that answers each datagram with its name and the
// datagram, from the address that it is bound to. connect, if valid, is the one
// peer of its socket.
func (r *rig) udpApp(t *testing.T, network, address, name string, connect netip.AddrPort) {
	t.Helper()
	conn := r.packetConn(t, r.pod.NS, network, address)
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
	netnstest.Answer(t, conn, name)
}

// packetConn makes an unconnected UDP socket in a namespace.
func (r *rig) packetConn(t *testing.T, ns *netns.Handle, network, address string) *net.UDPConn {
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

// visitUDP makes a connected socket of a visitor: it takes answers from addr alone.
func (r *rig) visitUDP(t *testing.T, addr netip.AddrPort) net.Conn {
	t.Helper()
	conn, err := netns.Dial(t.Context(), r.visitor.NS, "udp", addr.String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// askUDP sends a datagram and returns the answer.
func askUDP(t *testing.T, conn net.Conn, text string) string {
	t.Helper()
	if err := conn.SetDeadline(time.Now().Add(answerTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, udp.MaxSize)
	n, err := conn.Read(b)
	if err != nil {
		t.Fatalf("no answer from %v: %v", conn.RemoteAddr(), err)
	}
	return string(b[:n])
}

// echoStolen answers stolen datagrams as an app named "steal" until the test ends.
func (r *rig) echoStolen(t *testing.T) {
	t.Helper()
	d := r.worker.Datagrams()
	done := make(chan struct{})
	go func() {
		defer close(done)
		b := make([]byte, udp.MaxSize)
		for {
			n, visitor, dst, err := d.Receive(b)
			if err != nil {
				return
			}
			if err := d.Reply(append([]byte("steal "), b[:n]...), dst, visitor); err != nil {
				t.Errorf("answer %v: %v", visitor, err)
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

func udpKeys(port uint16) [2]Key {
	keys := AnyAddress(port)
	for i := range keys {
		keys[i].Protocol = UDP
	}
	return keys
}

func (r *rig) armUDP(t *testing.T, port uint16) {
	t.Helper()
	for _, k := range udpKeys(port) {
		if err := r.worker.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
}

// TestDatagramsAreStolenAndAnswered: visitors' sockets are connected, so that they
// take no answer from any address but the one that they have sent to.
func TestDatagramsAreStolenAndAnswered(t *testing.T) {
	r := newRig(t)
	for _, app := range []struct{ network, address string }{
		{"udp", ":53"}, {"udp4", r.v4(54).String()}, {"udp6", r.v6(55).String()}, {"udp4", ":56"},
	} {
		r.udpApp(t, app.network, app.address, "app", netip.AddrPort{})
	}
	r.echoStolen(t)
	dsts := []netip.AddrPort{r.v4(53), r.v6(53), r.v4(54), r.v6(55), r.v4(56)}
	ask := func(want string) {
		t.Helper()
		for _, dst := range dsts {
			for range 3 {
				if got := askUDP(t, r.visitUDP(t, dst), "who?"); got != want+" who?" {
					t.Errorf("%v: %q, want %s", dst, got, want)
				}
			}
		}
	}
	ask("app")
	for _, dst := range dsts {
		r.armUDP(t, dst.Port())
	}
	ask("steal")
	for _, dst := range dsts {
		for _, k := range udpKeys(dst.Port()) {
			if err := r.worker.Disarm(k); err != nil {
				t.Fatal(err)
			}
		}
	}
	ask("app")
}

// TestProtocolsAreArmedApart: DNS has the same port over both.
func TestProtocolsAreArmedApart(t *testing.T) {
	r := newRig(t)
	r.app(t, "tcp", ":53", "app")
	r.udpApp(t, "udp", ":53", "app", netip.AddrPort{})
	answer(t, r.worker.Listener(), "steal")
	r.echoStolen(t)
	r.armUDP(t, 53)
	if got := r.whoAnswers(t, r.v4(53)); got != "app" {
		t.Errorf("TCP: %s answers", got)
	}
	if got := askUDP(t, r.visitUDP(t, r.v4(53)), "x"); got != "steal x" {
		t.Errorf("UDP: %q", got)
	}
}

// TestLargeDatagrams are cut into fragments on the way, in both directions.
func TestLargeDatagrams(t *testing.T) {
	r := newRig(t)
	r.echoStolen(t)
	r.armUDP(t, 53)
	const prefix = len("steal ")
	for dst, size := range map[netip.AddrPort]int{r.v4(53): 65507, r.v6(53): 65507} {
		conn := r.visitUDP(t, dst)
		for _, n := range []int{0, 1, 1471, 1473, size - prefix} {
			text := strings.Repeat("0123456789", n/10+1)[:n]
			if got := askUDP(t, conn, text); got != "steal "+text {
				t.Errorf("%v: %d bytes came back as %d", dst, n, len(got)-prefix)
			}
		}
	}
	d := r.worker.Datagrams()
	if err := d.Reply(make([]byte, 65508), r.v4(53), r.v4(1)); !errors.Is(err, syscall.EMSGSIZE) {
		t.Errorf("answer of 65508 bytes over IPv4: %v, want EMSGSIZE", err)
	}
	if err := d.Reply(make([]byte, udp.MaxSize+1), r.v6(53), r.v6(1)); !errors.Is(err, syscall.EMSGSIZE) {
		t.Errorf("answer of %d bytes over IPv6: %v, want EMSGSIZE", udp.MaxSize+1, err)
	}
}

func TestPodsOwnDatagramsReachTheApp(t *testing.T) {
	r := newRig(t)
	r.udpApp(t, "udp", ":53", "app", netip.AddrPort{})
	r.echoStolen(t)
	r.armUDP(t, 53)
	for _, dst := range []netip.AddrPort{r.v4(53), r.v6(53)} {
		app, err := r.worker.Datagrams().DialApp(t.Context(), dst)
		if err != nil {
			t.Fatal(err)
		}
		defer app.Close()
		if got := askUDP(t, app, "x"); got != "app x" {
			t.Errorf("%v from the pod: %q", dst, got)
		}
	}
	// Nothing comes of what is sent to our own socket, and nothing stops.
	own := r.worker.datagrams.Port()
	if _, err := r.visitUDP(t, r.v4(own)).Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	if got := askUDP(t, r.visitUDP(t, r.v4(53)), "x"); got != "steal x" {
		t.Errorf("from outside: %q", got)
	}
	if err := r.worker.Arm(udpKeys(own)[0]); err == nil {
		t.Error("our own port was armed")
	}
}

// TestConnectedSocketsKeepTheirPeers: the kernel asks nobody about what the peer of
// a connected socket sends.
func TestConnectedSocketsKeepTheirPeers(t *testing.T) {
	r := newRig(t)
	r.echoStolen(t)
	peer := r.packetConn(t, r.visitor.NS, "udp4", ":0")
	visitor := netip.AddrPortFrom(r.visitorV4, peer.LocalAddr().(*net.UDPAddr).AddrPort().Port())
	r.udpApp(t, "udp4", r.v4(53).String(), "app", visitor)
	for _, k := range udpKeys(53) {
		if err := r.worker.Arm(k); !errors.Is(err, ErrConnected) {
			t.Errorf("arm %v: %v, want ErrConnected", k, err)
		}
	}
	// One that others may send to as well is stolen from, except by that peer.
	r.udpApp(t, "udp6", "[::]:53", "open", netip.AddrPort{})
	r.armUDP(t, 53)
	if got := askUDP(t, r.visitUDP(t, r.v4(53)), "x"); got != "steal x" {
		t.Errorf("another visitor: %q", got)
	}
	if _, err := peer.WriteToUDPAddrPort([]byte("x"), r.v4(53)); err != nil {
		t.Fatal(err)
	}
	if err := peer.SetReadDeadline(time.Now().Add(answerTimeout)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 16)
	if n, _, err := peer.ReadFromUDPAddrPort(b); err != nil || string(b[:n]) != "app x" {
		t.Errorf("the app's peer: %q, %v", b[:n], err)
	}
}

// TestDatagramsGoToTheAppWithoutAHeartbeat is P4 for UDP.
func TestDatagramsGoToTheAppWithoutAHeartbeat(t *testing.T) {
	r := newBareRig(t, Options{})
	r.worker = r.adopt(t)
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
		"never":   {0, "app"},
		"too old": {now - uint64(2*DefaultStaleAfter), "app"},
		"far off": {now + uint64(time.Hour), "app"},
	} {
		if err := r.beat.put(tc.beat); err != nil {
			t.Fatal(err)
		}
		for _, dst := range []netip.AddrPort{r.v4(53), r.v6(53)} {
			if got := askUDP(t, r.visitUDP(t, dst), "x"); got != tc.want+" x" {
				t.Errorf("heartbeat %s, %v: %q, want %s", name, dst, got, tc.want)
			}
		}
	}
}

// TestDatagramsThatNobodyReadsAreCounted floods the socket, which has its bound.
func TestDatagramsThatNobodyReadsAreCounted(t *testing.T) {
	r := newRig(t)
	r.armUDP(t, 53)
	conn := r.visitUDP(t, r.v4(53))
	big := make([]byte, 1400)
	for sent := 0; ; sent++ {
		if _, err := conn.Write(big); err != nil {
			t.Fatal(err)
		}
		s, err := r.att.Stats()
		if err != nil {
			t.Fatal(err)
		}
		if s.Overrun > 0 {
			return
		}
		if sent > 1<<20 {
			t.Fatalf("none of %d datagrams was dropped", sent)
		}
	}
}

func TestClosedDatagrams(t *testing.T) {
	r := newRig(t)
	r.armUDP(t, 53)
	d := r.worker.Datagrams()
	ended := make(chan error)
	go func() {
		_, _, _, err := d.Receive(make([]byte, 1))
		ended <- err
	}()
	if err := r.worker.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; !errors.Is(err, os.ErrClosed) {
		t.Errorf("Receive: %v, want ErrClosed", err)
	}
	if err := d.Reply(nil, r.v4(53), r.v4(1)); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Reply: %v, want ErrClosed", err)
	}
	if err := r.worker.datagrams.Open(); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Open: %v, want ErrClosed", err)
	}
}
