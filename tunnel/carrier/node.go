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
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Limits on a node's sessions: in total, and for one identity.
const (
	maxSessions          = 4096
	maxSessionsPerClient = 256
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
}

// NewNode returns a Node, which the caller must close.
func NewNode(cfg NodeConfig) *Node {
	n := &Node{authorize: cfg.Authorize, mayResume: cfg.MayResume, process: cfg.Process, handoff: cfg.Handoff}
	n.init(cfg.Config)
	detectHandoff(n.cfg.TLS, cfg.Process)
	return n
}

// Serve runs a carrier on conn until it fails, closes conn and returns the cause. It
// calls handshakeDone, if not nil, once the handshake has succeeded or failed.
func (n *Node) Serve(conn net.Conn, handshakeDone func()) error {
	defer conn.Close()
	stop := context.AfterFunc(n.ctx, func() { conn.Close() })
	s, l, err := n.handshake(conn)
	stop()
	if handshakeDone != nil {
		handshakeDone()
	}
	if err != nil {
		return err
	}
	if n.retired.Load() {
		s.goAway()
	}
	return s.serve(l)
}

// handshake authenticates the client and attaches conn to its session.
func (n *Node) handshake(conn net.Conn) (*session, *link, error) {
	l, err := n.acceptTLS(conn)
	if err != nil {
		return nil, nil, err
	}
	var hello carrierv1.Hello
	if err := l.readMessage(&hello); err != nil {
		return nil, nil, fmt.Errorf("read hello: %w", err)
	}
	welcome := &carrierv1.Welcome{Process: n.process, MaxStreams: uint32(n.cfg.MaxStreams)}
	s, err := n.findSession(l, &hello)
	if err == nil {
		welcome.Received, err = s.beginResume(hello.GetGeneration())
	}
	if err != nil {
		_ = l.writeMessage(&carrierv1.Welcome{Process: n.process, Error: encodeError(err)})
		return nil, nil, err
	}
	if err := errors.Join(l.writeMessage(welcome), conn.SetDeadline(time.Time{})); err != nil {
		return nil, nil, err
	}
	_, err = s.attach(l, hello.GetGeneration(), hello.GetReceived())
	return s, l, err
}

// findSession returns the session that hello resumes or creates. Resuming needs no
// grant, because the manager cannot renew grants while it has no leader.
func (n *Node) findSession(l *link, hello *carrierv1.Hello) (*session, error) {
	var owner string
	if n.authorize != nil && !hello.GetResume() {
		var err error
		if owner, err = n.authorize(hello.GetGrant(), l.peer); err != nil {
			return nil, err
		}
	}
	if len(hello.GetSessionId()) != len(sessionID{}) {
		return nil, errs.Errorf(codes.InvalidArgument, "session ID has %d bytes", len(hello.GetSessionId()))
	}
	id := sessionID(hello.GetSessionId())

	n.mu.Lock()
	defer n.mu.Unlock()
	switch s := n.sessions[id]; {
	case n.ctx.Err() != nil:
		return nil, errClosed
	case s != nil && n.isSameClient(s, l) && (hello.GetResume() || s.peer.Load().Owner == owner):
		// The client resumes, or repeats a hello whose reply it has not received.
		return s, nil
	case s != nil || hello.GetResume():
		// The session is unknown or belongs to another client. The error does not reveal which.
		return nil, errs.New(codes.NotFound, ReasonLost, "the node closed the tunnel while this machine was asleep or offline")
	case n.retired.Load() && n.sessionOfLocked(owner) != nil:
		// The client is looking for the successor and would add a session per attempt.
		return nil, errs.Errorf(codes.Unavailable, "node process is retiring")
	}
	owned := 0
	for _, s := range n.sessions {
		if s.peer.Load().ID == l.peer {
			owned++
		}
	}
	if len(n.sessions) >= maxSessions || owned >= maxSessionsPerClient {
		return nil, errs.Errorf(codes.ResourceExhausted, "too many tunnels: %d on the node, %d of this user", len(n.sessions), owned)
	}
	return n.addSessionLocked(id, l, owner, false, hello.GetMaxStreams()), nil
}

func (n *Node) isSameClient(s *session, l *link) bool {
	peer := s.peer.Load()
	return peer.ID == l.peer && (n.mayResume == nil || n.mayResume(peer.TLS.PeerCertificates[0], l.tls.ConnectionState().PeerCertificates[0]))
}

// sessionOfLocked returns the newest session of owner that is not absent, or nil.
func (n *Node) sessionOfLocked(owner string) *session {
	var newest *session
	for _, s := range n.byOwner[owner] {
		if s.state != stateAbsent && (newest == nil || s.created.After(newest.created)) {
			newest = s
		}
	}
	return newest
}

// Present reports whether owner has a carrier or lost it only moments ago. The
// channel is closed when the result may have changed.
func (n *Node) Present(owner string) (bool, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.sessionOfLocked(owner) != nil, n.changed.wait()
}

// Open starts a stream to the client that holds the manager session owner. It waits
// only while that client's stream limit is reached. If the client is not present, the
// error has [ReasonNoCarrier].
func (n *Node) Open(ctx context.Context, owner string, req *carrierv1.Open) (*Stream, error) {
	n.mu.Lock()
	s := n.sessionOfLocked(owner)
	n.mu.Unlock()
	if s == nil {
		return nil, errAbsent
	}
	return s.open(ctx, req)
}

// Retire asks clients to start sessions with this process's successor. Existing
// sessions keep working until Close.
func (n *Node) Retire() {
	n.retired.Store(true)
	for _, s := range n.listSessions() {
		s.goAway()
	}
}

func (s *session) goAway() {
	s.mu.Lock()
	defer s.unlock()
	s.flow.GoAway()
}
