//go:build linux

package peers_test

import (
	"crypto/tls"
	"net"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"trivet/cluster/consensus/peers"
	"trivet/internal/auth/pki"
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

func TestStreamLayerUserTimeout(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	conf := pki.ClientConfig(fx.source(pki.RoleServer, "me"), pki.Policy{ALPN: []string{"h2"}, Roles: serverOnly})
	c, err := peers.NewStreamLayer(s.raft, conf, 3*time.Second).Dial(raft.ServerAddress(s.address), testTimeout)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	raw, err := c.(*tls.Conn).NetConn().(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var got int
	var sockErr error
	err = raw.Control(func(fd uintptr) { got, sockErr = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT) })
	if err != nil || sockErr != nil {
		t.Fatal(err, sockErr)
	}
	if got != 3000 {
		t.Errorf("TCP_USER_TIMEOUT = %d ms, want 3000", got)
	}
}
