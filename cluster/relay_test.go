//go:build e2e

package cluster_test

import (
	"io"
	"net"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// dialRelay connects to a server's relay and presents relayTicket.
func (f *fixture) dialRelay(at *clustertest.Member, relayTicket []byte) net.Conn {
	f.t.Helper()
	conn, err := net.Dial("tcp", at.Address)
	must(f.t, err)
	f.t.Cleanup(func() { _ = conn.Close() })
	must(f.t, conn.SetDeadline(time.Now().Add(clustertest.Timeout)))
	challenge, err := ticket.Greet(f.ctx, conn)
	must(f.t, err)
	_, err = conn.Write(challenge.Answer(relayTicket))
	must(f.t, err)
	return conn
}

// The node connects to the second server. Clients reach it there directly, and
// through the first by forwarding.
func TestClientsReachANodeThroughAnyServer(t *testing.T) {
	f := newFixture(t, 3)
	sess := f.interceptingClient("alice")
	node, err := f.tickets(f.Servers[0], pki.RoleNode, "node-1", "")
	must(t, err)
	var client *carrierv1.GetRelayTicketsResponse
	wait.Until(t, "client has relay tickets", func() bool {
		client, err = f.tickets(f.Servers[2], pki.RoleClient, "alice", sess.GetSessionId())
		must(t, err)
		return len(client.GetNodes()) > 0
	})
	for _, at := range []*clustertest.Member{f.Servers[0], f.Servers[1]} {
		nodeConn := f.dialRelay(f.Servers[1], node.GetTicket())
		answer := make([]byte, 1)
		var conn net.Conn
		// The node's presence propagates asynchronously.
		wait.Until(t, at.Name+" finds the node", func() bool {
			conn = f.dialRelay(at, client.GetNodes()[0].GetTicket())
			_, err := io.ReadFull(conn, answer)
			must(t, err)
			return ticket.Status(answer[0]) != ticket.NotListening
		})
		if s := ticket.Status(answer[0]); s != ticket.Joined {
			t.Fatalf("%s: %s", at.Name, s)
		}
		_, err := io.ReadFull(nodeConn, answer)
		must(t, err)
		for _, x := range [][2]net.Conn{{conn, nodeConn}, {nodeConn, conn}} {
			_, err := io.WriteString(x[0], "word")
			must(t, err)
			word := make([]byte, 4)
			if _, err := io.ReadFull(x[1], word); err != nil || string(word) != "word" {
				t.Fatalf("%s: read %q, %v", at.Name, word, err)
			}
		}
		must(t, conn.Close())
		if n, err := nodeConn.Read(answer); n != 0 || err != io.EOF {
			t.Errorf("%s: Read() after close = %d, %v, want EOF", at.Name, n, err)
		}
		must(t, nodeConn.Close())
	}
}
