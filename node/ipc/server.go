//go:build linux

package ipc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"trivet/internal/health"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/sockutil"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// A Handler serves the messages that any child can send. Except for Processes and ProfileProcess,
// methods are called one at a time and delay the next message.
type Handler interface {
	// Welcome returns the handshake response and, optionally, the heartbeat map,
	// which Serve closes.
	Welcome() (Welcome, *os.File, error)
	// Heartbeat records a heartbeat message.
	Heartbeat()
	// ReportBug receives the arguments of Client.ReportBug.
	ReportBug(bug health.Check, stack string)
	// Processes describes all children of the supervisor.
	Processes(context.Context) []Process
	// ProfileProcess profiles the supervisor or one of its children.
	ProfileProcess(context.Context, *operatorv1.ProfileProcessRequest) (*operatorv1.ProfileProcessResponse, error)
}

// A TrafficHandler also serves the descriptor and handover messages of the traffic
// process. Each method corresponds to the Client method of the same name. Serve
// closes all files that are passed or returned.
type TrafficHandler interface {
	Handler
	Attach(context.Context, AttachRequest) (Attached, []*os.File, error)
	Detach(uid string) error
	Listen() (*os.File, error)
	Status(Status)
	Ready()
	Retired()
}

// Server is the supervisor's end of the connection to one child.
type Server struct {
	conn *conn
	// handling is held while a message is handled.
	handling sync.Mutex
	// collectors tracks the running calls of Handler.Processes and Handler.ProfileProcess.
	collectors sync.WaitGroup

	mu       sync.Mutex
	welcomed bool // guarded by mu; the handshake is complete
}

// Serve handles messages until the child disconnects or ctx is done, and then
// returns nil. Traffic messages are a protocol error unless h is a TrafficHandler.
func (s *Server) Serve(ctx context.Context, h Handler) error {
	defer s.collectors.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = s.conn.c.SetReadDeadline(time.Now()) })
	defer stop()
	for {
		err := s.handleNext(ctx, h)
		switch {
		case err == nil:
		case errors.Is(err, io.EOF), errors.Is(err, net.ErrClosed), ctx.Err() != nil:
			return nil
		default:
			return err
		}
	}
}

func (s *Server) handleNext(ctx context.Context, h Handler) (err error) {
	defer panics.RecoverTo(&err)
	m, files, err := s.conn.read()
	if err != nil {
		return err
	}
	if m.Kind == kindProcesses && len(files) == 1 {
		// Collecting waits for other children, which must not delay this child's
		// heartbeats. Client.Processes sends one request at a time.
		s.collectors.Go(func() {
			writePipe(files, func(w io.Writer) error { return json.NewEncoder(w).Encode(h.Processes(ctx)) })
		})
		return nil
	}
	if m.Kind == kindProfile && len(files) == 1 {
		s.collectors.Go(func() { serveProfile(ctx, m, files, h.ProfileProcess) })
		return nil
	}
	defer sockutil.CloseFiles(files)
	s.handling.Lock()
	defer s.handling.Unlock()
	return s.handle(ctx, h, m)
}

// Pause waits for the current message to be handled. Later messages wait until Resume.
func (s *Server) Pause() { s.handling.Lock() }

// Resume undoes Pause.
func (s *Server) Resume() { s.handling.Unlock() }

func (s *Server) handle(ctx context.Context, h Handler, m *message) error {
	switch m.Kind {
	case kindHello:
		return s.handleHello(h, m)
	case kindPing:
		_ = s.conn.write(m, nil) // the next read detects a child that has exited
		return nil
	case kindHeartbeat:
		h.Heartbeat()
		return nil
	case kindBug:
		h.ReportBug(m.Bug, m.Stack)
		return nil
	}
	if th, ok := h.(TrafficHandler); ok {
		return s.handleTraffic(ctx, th, m)
	}
	return fmt.Errorf("unexpected message kind %q", m.Kind)
}

func (s *Server) handleTraffic(ctx context.Context, h TrafficHandler, m *message) error {
	switch m.Kind {
	case kindAttach:
		if m.Attach == nil {
			return errors.New("attach request has no pod")
		}
		attached, files, err := h.Attach(ctx, *m.Attach)
		defer sockutil.CloseFiles(files)
		reply := &message{Kind: kindAttached, ID: m.ID, Attached: &attached}
		if err != nil {
			// The child gets the error in the reply. Returning it would end the connection.
			reply.Error = err.Error()
		}
		return s.conn.write(reply, files)
	case kindDetach:
		reply := &message{Kind: kindDetached, ID: m.ID}
		if err := h.Detach(m.Detach); err != nil {
			reply.Error = err.Error()
		}
		return s.conn.write(reply, nil)
	case kindStatus:
		if m.Status != nil {
			h.Status(*m.Status)
		}
	case kindReady:
		h.Ready()
	case kindRetired:
		h.Retired()
	case kindListen:
		return s.handleListen(h, m)
	default:
		return fmt.Errorf("unexpected message kind %q", m.Kind)
	}
	return nil
}

func (s *Server) handleListen(h TrafficHandler, m *message) error {
	reply := &message{Kind: kindListening, ID: m.ID}
	f, err := h.Listen()
	if err != nil {
		reply.Error = err.Error()
	}
	var files []*os.File
	if f != nil {
		defer f.Close()
		files = append(files, f)
	}
	return s.conn.write(reply, files)
}

// Activate triggers Events.Activate in the child.
func (s *Server) Activate() error {
	return s.conn.write(&message{Kind: kindActivate}, nil)
}

// Retire triggers Events.Retire in the child.
func (s *Server) Retire() error { return s.conn.write(&message{Kind: kindRetire}, nil) }

// Withdraw triggers Events.Withdraw in the child.
func (s *Server) Withdraw() error { return s.conn.write(&message{Kind: kindWithdraw}, nil) }

// Reregister triggers Events.Reregister in the child.
func (s *Server) Reregister() error { return s.conn.write(&message{Kind: kindReregister}, nil) }

func (s *Server) handleHello(h Handler, m *message) error {
	w, beat, err := h.Welcome()
	if err != nil {
		return fmt.Errorf("handshake: %w", err)
	}
	var files []*os.File
	if beat != nil {
		w.SharedHeartbeat = true
		files = append(files, beat)
		defer beat.Close()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.conn.write(&message{Kind: kindWelcome, ID: m.ID, Welcome: &w}, files); err != nil {
		return err
	}
	s.welcomed = true
	return nil
}

// Close closes the connection.
func (s *Server) Close() error { return s.conn.close() }
