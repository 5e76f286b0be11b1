//go:build linux

package peers_test

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"trivet/cluster/consensus/peers"
	"trivet/internal/auth/pki"
	"trivet/test/kit/wait"
)

// A stalled handshake must not block Raft for its own, much longer, timeout.
func TestStreamLayerDialTimeout(t *testing.T) {
	fx := newFixture(t)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	conf := pki.ClientConfig(fx.source(pki.RoleServer, "me"), pki.Policy{ALPN: []string{"h2"}, Roles: serverOnly})
	if c, err := peers.NewStreamLayer(ln, conf, 50*time.Millisecond).Dial(raft.ServerAddress(ln.Addr().String()), time.Hour); err == nil {
		t.Error("Dial succeeded without a handshake", c.Close())
	}
}

// A follower that waits for its disk closes its window, for longer than the timeout. It must
// still get the whole snapshot, and the next request must again detect a partition.
func TestStreamLayerOutlastsSlowReader(t *testing.T) {
	const timeout, snapshotBytes = 500 * time.Millisecond, 16 << 20
	_, _, leader, follower := connect(t, timeout)
	checkUserTimeout := func() {
		t.Helper()
		if got := getSocketOption(t, leader, unix.TCP_USER_TIMEOUT, unix.GetsockoptInt); got != int(timeout.Milliseconds()) {
			t.Errorf("TCP_USER_TIMEOUT = %d ms, want %s", got, timeout)
		}
	}
	checkUserTimeout()

	answered := make(chan error, 1)
	go func() {
		_, err := leader.Write(make([]byte, snapshotBytes))
		if err == nil {
			_, err = leader.Read(make([]byte, 1))
		}
		answered <- err
	}()
	// The kernel probes a closed window after 0.2 s, and then doubles the interval.
	wait.Until(t, "the window was probed for longer than the timeout", func() bool {
		return len(answered) > 0 || getSocketOption(t, leader, unix.TCP_INFO, unix.GetsockoptTCPInfo).Backoff >= 4
	})
	if len(answered) > 0 {
		t.Fatalf("the request ended before the follower read it: %v", <-answered)
	}
	_, readErr := io.CopyN(io.Discard, follower, snapshotBytes)
	_, writeErr := follower.Write([]byte{1})
	if err := errors.Join(readErr, writeErr, <-answered); err != nil {
		t.Fatal(err)
	}
	checkUserTimeout()
}

// connect returns the two ends of a Raft connection, with the dialing layer.
func connect(t *testing.T, timeout time.Duration) (layer *peers.StreamLayer, s *server, leader, follower net.Conn) {
	t.Helper()
	fx := newFixture(t)
	s = fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	conf := pki.ClientConfig(fx.source(pki.RoleServer, "me"), pki.Policy{ALPN: []string{"h2"}, Roles: serverOnly})
	layer = peers.NewStreamLayer(s.raft, conf, timeout)
	wait.For(t, testTimeout, "a handshake within the timeout", func() (err error) {
		leader, err = layer.Dial(raft.ServerAddress(s.address), testTimeout)
		return err
	})
	t.Cleanup(func() { leader.Close() })
	// A dial that has timed out may have left a connection.
	for follower == nil || follower.RemoteAddr().String() != leader.LocalAddr().String() {
		conn, err := layer.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		follower = conn
	}
	return layer, s, leader, follower
}

func TestStreamLayerGivesUpOnSilentSender(t *testing.T) {
	const timeout = 200 * time.Millisecond
	_, _, idleLeader, idleFollower := connect(t, timeout)
	_, writeErr := idleLeader.Write([]byte{1})
	_, readErr := idleFollower.Read(make([]byte, 1))
	_, answerErr := idleFollower.Write([]byte{1})
	next := make(chan error, 1)
	go func() {
		_, err := idleFollower.Read(make([]byte, 1))
		next <- err
	}()

	_, _, leader, follower := connect(t, timeout)
	_, err := leader.Write([]byte("the start of a snapshot"))
	if err := errors.Join(writeErr, readErr, answerErr, err); err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, follower); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("receive half a request: %v, want a timeout", err)
	}
	if _, err := follower.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("read again: %v, want a closed connection", err)
	}

	// The first connection has been silent for longer, but between two requests.
	_, err = idleLeader.Write([]byte{1})
	if err := errors.Join(err, <-next); err != nil {
		t.Errorf("the next request after a pause: %v", err)
	}
}

// A follower that waits for its disk takes new connections, and one that is dead or frozen does not.
func TestStreamLayerGivesUpOnDeadReceiver(t *testing.T) {
	layer, s, leader, _ := connect(t, time.Second)
	sent := make(chan error, 1)
	go func() {
		_, err := leader.Write(make([]byte, 32<<20))
		sent <- err
	}()
	if err := s.listener.Close(); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the request ends", func() bool {
		_, err := layer.Dial(raft.ServerAddress(s.address), testTimeout)
		return err != nil && len(sent) > 0
	})
	if err := <-sent; !errors.Is(err, net.ErrClosed) {
		t.Errorf("Write() = %v, want a closed connection", err)
	}
}

func getSocketOption[T any](t *testing.T, c net.Conn, option int, get func(fd, level, option int) (T, error)) (value T) {
	t.Helper()
	raw, err := c.(interface{ NetConn() net.Conn }).NetConn().(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var sockErr error
	err = raw.Control(func(fd uintptr) { value, sockErr = get(int(fd), unix.IPPROTO_TCP, option) })
	if err != nil || sockErr != nil {
		t.Fatal(err, sockErr)
	}
	return value
}
