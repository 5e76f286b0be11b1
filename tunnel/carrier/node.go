package carrier

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Limits on a node's muxes: in total, and for one identity.
const (
	maxMuxes          = 4096
	maxMuxesPerClient = 256
)

// NodeConfig configures a Node.
type NodeConfig struct {
	Config
	// Authorize verifies a client's grant and returns the manager session that it
	// proves, the owner. If Authorize is nil, the certificate suffices.
	Authorize func(grant []byte, client pki.ID) (owner string, err error)
	// MayResume, if not nil, reports whether a client may keep its streams when it changes
	// certificates.
	MayResume func(previous, next *x509.Certificate) bool
	// Process is a DNS name that identifies this process among the node's. Handoff
	// passes a connection to another one, and fails if it has exited. Both are optional.
	Process string
	Handoff func(process string, conn *Handoff) error
}

// A Node accepts carriers from any number of clients.
type Node struct {
	endpoint
	authorize func([]byte, pki.ID) (string, error)
	mayResume func(previous, next *x509.Certificate) bool
	process   string
	handoff   func(string, *Handoff) error
	retired   atomic.Bool
	hung      map[string]hungOwner // guarded by mu; by owner
}

// NewNode returns a Node, which the caller must close.
func NewNode(cfg NodeConfig) *Node {
	n := &Node{authorize: cfg.Authorize, mayResume: cfg.MayResume, process: cfg.Process, handoff: cfg.Handoff}
	n.init(cfg.Config)
	n.hung = map[string]hungOwner{}
	detectHandoff(n.cfg.TLS, cfg.Process)
	return n
}

// Serve runs a carrier on conn until it fails, closes conn and returns the cause. It
// calls handshakeDone, if not nil, once the handshake has succeeded or failed.
func (n *Node) Serve(conn net.Conn, handshakeDone func()) error {
	defer conn.Close()
	stop := context.AfterFunc(n.ctx, func() { conn.Close() })
	m, l, err := n.handshake(conn)
	stop()
	if handshakeDone != nil {
		handshakeDone()
	}
	if err != nil {
		return err
	}
	defer context.AfterFunc(m.abandoned, func() { conn.Close() })()
	if n.retired.Load() {
		m.goAway()
	}
	return m.serve(l)
}

// handshake authenticates the client and attaches conn to its mux.
func (n *Node) handshake(conn net.Conn) (_ *mux, _ *link, err error) {
	defer panics.RecoverTo(&err)
	l, err := n.acceptTLS(conn)
	if err != nil {
		return nil, nil, err
	}
	var hello carrierv1.Hello
	if err := l.readMessage(&hello); err != nil {
		return nil, nil, fmt.Errorf("read hello: %w", err)
	}
	welcome := &carrierv1.Welcome{Process: n.process, MaxStreams: uint32(n.cfg.MaxStreams)}
	m, err := n.findMux(l, &hello)
	if err == nil {
		welcome.Received, err = m.beginResume(hello.GetGeneration())
	}
	if err != nil {
		_ = l.writeMessage(&carrierv1.Welcome{Process: n.process, Error: encodeError(err)})
		return nil, nil, err
	}
	if err := errors.Join(l.writeMessage(welcome), conn.SetDeadline(time.Time{})); err != nil {
		return nil, nil, err
	}
	_, err = m.attach(l, hello.GetGeneration(), hello.GetReceived())
	return m, l, err
}

// findMux returns the mux that hello resumes or creates. Resuming needs no
// grant, because the manager cannot renew grants while it has no leader.
func (n *Node) findMux(l *link, hello *carrierv1.Hello) (*mux, error) {
	var owner string
	if n.authorize != nil && !hello.GetResume() {
		var err error
		if owner, err = n.authorize(hello.GetGrant(), l.peer); err != nil {
			return nil, err
		}
	}
	if len(hello.GetMuxId()) != len(muxID{}) {
		return nil, errs.Errorf(codes.InvalidArgument, "mux ID has %d bytes", len(hello.GetMuxId()))
	}
	id := muxID(hello.GetMuxId())

	n.mu.Lock()
	defer n.mu.Unlock()
	switch m := n.muxes[id]; {
	case n.ctx.Err() != nil:
		return nil, errClosed
	case m != nil && n.isSameClient(m, l) && (hello.GetResume() || m.peer.Load().Owner == owner):
		// The client resumes, or repeats a hello whose reply it has not received.
		return m, nil
	case m != nil || hello.GetResume():
		// The mux is unknown or belongs to another client. The error does not reveal which.
		return nil, errs.New(codes.NotFound, ReasonLost, "the node closed the tunnel while this machine was asleep or offline")
	case n.hung[owner].isRefused():
		return nil, errHung
	case n.retired.Load() && n.muxOfLocked(owner) != nil:
		// The client is looking for the successor and would add a mux per attempt.
		return nil, errs.Errorf(codes.Unavailable, "node process is retiring")
	}
	owned := 0
	for _, m := range n.muxes {
		if m.peer.Load().ID == l.peer {
			owned++
		}
	}
	if len(n.muxes) >= maxMuxes || owned >= maxMuxesPerClient {
		return nil, errs.Errorf(codes.ResourceExhausted, "too many tunnels: %d on the node, %d of this user", len(n.muxes), owned)
	}
	return n.addMuxLocked(id, l, owner, false, hello.GetMaxStreams()), nil
}

func (n *Node) isSameClient(m *mux, l *link) bool {
	peer := m.peer.Load()
	if peer.ID != l.peer {
		return false
	}
	return n.mayResume == nil || n.mayResume(peer.TLS.PeerCertificates[0], l.tls.ConnectionState().PeerCertificates[0])
}

// muxOfLocked returns the newest mux of owner that is not absent, or nil.
func (n *Node) muxOfLocked(owner string) *mux {
	var newest *mux
	for _, m := range n.byOwner[owner] {
		if m.state != stateAbsent && (newest == nil || m.created.After(newest.created)) {
			newest = m
		}
	}
	return newest
}

func (n *Node) muxOf(owner string) *mux {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.muxOfLocked(owner)
}

// Present reports whether owner has a carrier or lost it only moments ago. The
// channel is closed when the result may have changed.
func (n *Node) Present(owner string) (bool, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.muxOfLocked(owner) != nil, n.changed.Next()
}

// Open starts a stream to the client that holds the manager session owner. It waits
// only while that client's stream limit is reached. If the client is not present, the
// error has [ReasonNoCarrier].
func (n *Node) Open(ctx context.Context, owner string, req *carrierv1.Open) (*Stream, error) {
	m := n.muxOf(owner)
	if m == nil {
		return nil, errAbsent
	}
	return m.open(ctx, req)
}

// Retire asks clients to start muxes with this process's successor. Existing
// muxes keep working until Close.
func (n *Node) Retire() {
	n.retired.Store(true)
	for _, m := range n.listMuxes() {
		m.goAway()
	}
}

func (m *mux) goAway() {
	if !m.lockUnlessAbandoned() {
		return
	}
	defer m.unlock()
	m.flow.GoAway()
}
