package fakemanager

import (
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/auth/pki"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/wait"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

// A TunnelNode is a node that accepts direct carriers for all intercepts.
type TunnelNode struct {
	*carrier.Node
	// Unreachable makes the node close new connections.
	Unreachable atomic.Bool

	m    *Manager
	peer *carrierv1.Peer
}

// AddTunnelNode starts a node and sends every session a ticket for it. A session may
// connect at once, so the node must be unreachable from the start or not at all.
func (m *Manager) AddTunnelNode(name string, unreachable bool) *TunnelNode {
	m.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		m.t.Fatal(err)
	}
	policy := pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleClient, pki.RoleOperator}}
	id := pki.ID{Cluster: Cluster, Role: pki.RoleNode, Name: name}
	n := &TunnelNode{
		m:    m,
		peer: &carrierv1.Peer{Node: name, Identity: id.String(), Address: ln.Addr().String()},
		Node: carrier.NewNode(carrier.NodeConfig{Config: carrier.Config{
			TLS:    pki.ServerConfig(m.Credentials(pki.RoleNode, name), policy),
			Budget: &flow.Budget{Bytes: 64 << 20},
			Logger: slog.New(slog.DiscardHandler),
		}}),
	}
	n.Unreachable.Store(unreachable)
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			switch conn, err := ln.Accept(); {
			case err != nil:
				return
			case n.Unreachable.Load():
				conn.Close()
			default:
				wg.Go(func() { _ = n.Serve(conn, nil) })
			}
		}
	})
	m.t.Cleanup(func() {
		ln.Close()
		n.Close()
		wg.Wait()
	})
	m.Change(func() { m.tunnelPeers = append(m.tunnelPeers, n.peer) })
	return n
}

// OpenInbound opens a stream for an intercepted connection to the latest client.
func (n *TunnelNode) OpenInbound(connID []byte) *carrier.Stream {
	n.m.t.Helper()
	inbound := &carrierv1.Inbound{ConnId: connID}
	return n.OpenStream(&carrierv1.Open{Target: &carrierv1.Open_Inbound{Inbound: inbound}})
}

// OpenStream opens a stream to the latest client. It is closed when the test ends.
func (n *TunnelNode) OpenStream(req *carrierv1.Open) *carrier.Stream {
	t := n.m.t
	t.Helper()
	var st *carrier.Stream
	wait.For(t, wait.Timeout, "a client connects to the node", func() (err error) {
		st, err = n.Open(t.Context(), "", req)
		return err
	})
	t.Cleanup(func() { st.Close() })
	_ = st.SetDeadline(time.Now().Add(wait.Timeout)) // fails only after Close
	return st
}
