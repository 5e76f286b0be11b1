package fakemanager

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
	"trivet/test/kit/wait"
)

// SessionData is the state of the Sessions service. Nodes do not see its intercepts.
type SessionData struct {
	// ClientSessions holds the open sessions by ID.
	ClientSessions map[string]*Session
	// Template is copied into new intercepts.
	Template *sessionv1.Intercept
	// SessionRevision increases with every new intercept.
	SessionRevision uint64
	// AfterCreate, if set, is called before CreateIntercept responds.
	AfterCreate func()

	openedSessions int
}

// A Session is the session of a client.
type Session struct {
	// Intercepts holds the intercepts by name. They are replaced, not modified.
	Intercepts map[string]*sessionv1.Intercept
	// LastCreate is the latest request for an intercept. Nodes are listed once it is set.
	LastCreate *sessionv1.CreateInterceptRequest
	// Heartbeats counts the requests on WatchSession, and Away is from the latest.
	Heartbeats int
	Away       bool
	// EndWatch, if set, ends one stream with this status. io.EOF stands for OK.
	EndWatch error
}

func newSessionData() SessionData {
	return SessionData{
		ClientSessions: map[string]*Session{},
		Template: &sessionv1.Intercept{
			State: sessionv1.Intercept_STATE_ACTIVE, Container: "web", Environment: map[string]string{"APP": "web"},
		},
	}
}

// Reset deletes all client sessions and their intercepts, as if the cluster had lost its data.
func (m *Manager) Reset() {
	m.Change(func() { m.ClientSessions = map[string]*Session{} })
}

// CountSessions returns the number of client sessions.
func (m *Manager) CountSessions() (n int) {
	m.read(func() { n = len(m.ClientSessions) })
	return n
}

// AwaitSession waits until cond, which is called with the state locked, holds for a session.
func (m *Manager) AwaitSession(id, desc string, cond func(*Session) bool) {
	m.t.Helper()
	wait.Until(m.t, desc, func() (ok bool) {
		m.read(func() { ok = cond(m.ClientSessions[id]) })
		return ok
	})
}

// UpdateIntercepts applies change to the intercepts of all client sessions.
func (m *Manager) UpdateIntercepts(change func(*sessionv1.Intercept)) {
	m.Change(func() {
		for _, sess := range m.ClientSessions {
			for name, i := range sess.Intercepts {
				sess.Intercepts[name] = proto.CloneOf(i)
				change(sess.Intercepts[name])
			}
		}
	})
}

// RemoveIntercept deletes a client's intercept, as another user would.
func (m *Manager) RemoveIntercept(id string) {
	m.Change(func() {
		for _, sess := range m.ClientSessions {
			maps.DeleteFunc(sess.Intercepts, func(_ string, i *sessionv1.Intercept) bool { return i.GetId() == id })
		}
	})
}

// changeSession calls fn inside Change, unless the session does not exist.
func (m *Manager) changeSession(id string, fn func(*Session)) (err error) {
	m.Change(func() {
		if sess := m.ClientSessions[id]; sess != nil {
			fn(sess)
		} else {
			err = errNoSession
		}
	})
	return err
}

var errNoSession = errs.New(codes.NotFound, "SESSION_NOT_FOUND", "session not found")

// sessionService implements trivet.session.v1.Sessions.
type sessionService struct {
	sessionsvc.UnimplementedSessionsServer
	m *Manager
}

func (s *sessionService) OpenSession(context.Context, *sessionv1.OpenSessionRequest) (*sessionv1.Session, error) {
	var id string
	s.m.Change(func() {
		s.m.openedSessions++
		id = fmt.Sprintf("session-%d", s.m.openedSessions)
		s.m.ClientSessions[id] = &Session{Intercepts: map[string]*sessionv1.Intercept{}}
	})
	return &sessionv1.Session{Id: id}, nil
}

func (s *sessionService) CloseSession(_ context.Context, req *sessionv1.CloseSessionRequest) (*sessionv1.CloseSessionResponse, error) {
	s.m.Change(func() { delete(s.m.ClientSessions, req.GetSessionId()) })
	return new(sessionv1.CloseSessionResponse), nil
}

func (s *sessionService) CreateIntercept(_ context.Context, req *sessionv1.CreateInterceptRequest) (*sessionv1.Intercept, error) {
	var i *sessionv1.Intercept
	var afterCreate func()
	err := s.m.changeSession(req.GetSessionId(), func(sess *Session) {
		s.m.SessionRevision++
		i = proto.CloneOf(s.m.Template)
		i.Id, i.Name, i.CreateRevision = req.GetSessionId()+":"+req.GetName(), req.GetName(), s.m.SessionRevision
		i.Namespace, i.Workload = req.GetNamespace(), req.GetWorkload()
		for _, p := range req.GetPorts() {
			i.Ports = append(i.Ports, resolvePort(i.GetId(), p))
		}
		i.Ports[0].Id = i.GetId()
		sess.Intercepts[i.GetName()], sess.LastCreate = i, req
		afterCreate = s.m.AfterCreate
	})
	if afterCreate != nil {
		afterCreate()
	}
	return i, err
}

// resolvePort takes every port without a number for port 80.
func resolvePort(intercept string, p *sessionv1.PortMapping) *sessionv1.Port {
	name, protocol, _ := strings.Cut(p.GetRemote(), "/")
	port := &sessionv1.Port{Name: name, Number: 80, Protocol: cmp.Or(strings.ToUpper(protocol), "TCP"), Local: p.GetLocal()}
	if number, err := strconv.ParseUint(name, 10, 16); err == nil {
		port.Name, port.Number = "", uint32(number)
	}
	port.Id = fmt.Sprintf("%s-%d-%s", intercept, port.GetNumber(), strings.ToLower(port.GetProtocol()))
	return port
}

func (s *sessionService) DeleteIntercept(
	_ context.Context, req *sessionv1.DeleteInterceptRequest,
) (*sessionv1.DeleteInterceptResponse, error) {
	err := s.m.changeSession(req.GetSessionId(), func(sess *Session) { delete(sess.Intercepts, req.GetName()) })
	return new(sessionv1.DeleteInterceptResponse), err
}

func (s *sessionService) WatchSession(stream sessionsvc.Sessions_WatchSessionServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	id := first.GetSessionId()
	go func() { // ends with the stream
		for req, err := first, error(nil); err == nil; req, err = stream.Recv() {
			// The loop below reports a missing session.
			_ = s.m.changeSession(id, func(sess *Session) { sess.Heartbeats, sess.Away = sess.Heartbeats+1, req.GetAway() })
		}
	}()
	var last *sessionv1.SessionState
	var status error
	known := first.GetIntercepts()
	err = watch(stream.Context(), s.m, stream.Send, func() ([]*sessionv1.SessionState, bool) {
		sess := s.m.ClientSessions[id]
		switch {
		case sess == nil:
			status = errNoSession
			return nil, false
		case sess.EndWatch != nil:
			status, sess.EndWatch = sess.EndWatch, nil
			return nil, false
		}
		state := s.describeLocked(sess, known)
		if proto.Equal(state, last) {
			return nil, true
		}
		last, known = state, slices.Collect(maps.Keys(sess.Intercepts))
		return []*sessionv1.SessionState{state}, true
	})
	if errors.Is(status, io.EOF) {
		return nil
	}
	return cmp.Or(err, status)
}

// describeLocked returns the state of a session whose client knows of the named intercepts.
func (s *sessionService) describeLocked(sess *Session, known []string) *sessionv1.SessionState {
	state := &sessionv1.SessionState{Revision: s.m.SessionRevision, Intercepts: slices.Collect(maps.Values(sess.Intercepts))}
	for _, name := range known {
		if sess.Intercepts[name] == nil {
			removed := &carrierv1.Problem{
				Code: uint32(codes.NotFound), Reason: "INTERCEPT_REMOVED",
				Message: "the intercept was removed by another user", Hint: "ask an operator",
			}
			ended := &sessionv1.Intercept{Name: name, State: sessionv1.Intercept_STATE_ENDED, Error: removed}
			state.Intercepts = append(state.Intercepts, ended)
		}
	}
	slices.SortFunc(state.Intercepts, func(a, b *sessionv1.Intercept) int { return strings.Compare(a.GetName(), b.GetName()) })
	if sess.LastCreate != nil {
		state.Tickets = s.m.newTicketsLocked()
		state.Tickets.Nodes = slices.Clone(s.m.tunnelPeers)
	}
	return state
}
