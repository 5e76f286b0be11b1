package ipc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// Handler is what the holder does for a traffic process. Calls come one at a
// time; while one runs, no other message is read.
type Handler interface {
	// Welcome returns what the process begins with, and the descriptor of the
	// shared heartbeat if there is one, which Serve closes.
	Welcome(pid int) (Welcome, *os.File, error)
	// Attach returns the descriptors of an attachment, which Serve closes.
	Attach(context.Context, AttachRequest) (Attached, []*os.File, error)
	// Detach ends an attachment; one that is not there is no error.
	Detach(uid string) error
	// Heartbeat is called for a heartbeat that came as a message.
	Heartbeat()
	// Status is called for a status.
	Status(Status)
	// Ready is called when the process can take another one's place, Retired when it
	// has given up its own; see Client.Retired.
	Ready()
	Retired(sessions []string)
	// PassConn gives a client's connection, which Serve closes, to the process that it is
	// for.
	PassConn(process string, conn *os.File, first []byte) error
	// Listen returns the listener for clients, which Serve closes; nil: there is none.
	Listen() (*os.File, error)
}

// Server is the supervisor's end of the connection to one child.
type Server struct {
	conn *conn
	// greeted says that the process has its welcome, before which it understands
	// nothing else.
	greeted atomic.Bool
	// handling is held while a message is read and handled.
	handling sync.Mutex
}

func newServer(c *conn) *Server { return &Server{conn: c} }

// Serve handles messages until the child disconnects or ctx is done, and then
// returns nil. Traffic messages are a protocol error unless h is a TrafficHandler.
func (s *Server) Serve(ctx context.Context, h Handler) error {
	stop := context.AfterFunc(ctx, func() { _ = s.conn.c.SetReadDeadline(time.Now()) })
	defer stop()
	for {
		err := s.conn.waitReadable()
		if err == nil {
			err = s.handleNext(ctx, h)
		}
		switch {
		case err == nil:
		case errors.Is(err, io.EOF), errors.Is(err, net.ErrClosed), ctx.Err() != nil:
			return nil
		default:
			return err
		}
	}
}

func (s *Server) handleNext(ctx context.Context, h Handler) error {
	s.handling.Lock()
	defer s.handling.Unlock()
	m, files, err := s.conn.read()
	if err != nil {
		return err
	}
	defer closeAll(files)
	return s.handle(ctx, h, m, files)
}

// Pause waits for the current message to be handled. Later ones stay in the socket
// until Resume, or for the Server that adopts it.
func (s *Server) Pause() { s.handling.Lock() }

// Resume undoes Pause.
func (s *Server) Resume() { s.handling.Unlock() }

func (s *Server) handle(ctx context.Context, h Handler, m *message, files []*os.File) error {
	switch m.Kind {
	case kindHello:
		return s.handleHello(h, m)
	case kindAttach:
		if m.Attach == nil {
			return errors.New("attach request has no pod")
		}
		attached, files, err := h.Attach(ctx, *m.Attach)
		defer closeAll(files)
		reply := &message{Kind: kindAttached, ID: m.ID, Attached: &attached}
		if err != nil {
			reply.Error = err.Error()
		}
		return s.conn.write(reply, files)
	case kindDetach:
		reply := &message{Kind: kindDetached, ID: m.ID}
		if err := h.Detach(m.Detach); err != nil {
			reply.Error = err.Error()
		}
		return s.conn.write(reply, nil)
	case kindHeartbeat:
		h.Heartbeat()
	case kindStatus:
		if m.Status != nil {
			h.Status(*m.Status)
		}
	case kindReady:
		h.Ready()
	case kindRetired:
		h.Retired(m.Sessions)
	case kindPass:
		reply := &message{Kind: kindPassed, ID: m.ID}
		if len(files) != 1 {
			reply.Error = fmt.Sprintf("got %d descriptors, want 1", len(files))
		} else if err := h.PassConn(m.Process, files[0], m.First); err != nil {
			reply.Error = err.Error()
		}
		return s.conn.write(reply, nil)
	case kindListen:
		return s.handleListen(h, m)
	default:
		return fmt.Errorf("unexpected message kind %q", m.Kind)
	}
	return nil
}

func (s *Server) handleListen(h Handler, m *message) error {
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
func (s *Server) Activate(sessions []string) error {
	return s.conn.write(&message{Kind: kindActivate, Sessions: sessions}, nil)
}

// Retire triggers Events.Retire in the child.
func (s *Server) Retire() error { return s.conn.write(&message{Kind: kindRetire}, nil) }

// sendConnTimeout bounds the write to a child that has stopped reading.
const sendConnTimeout = time.Second

// SendConn triggers Events.Conn in the child. The caller must still close conn.
func (s *Server) SendConn(conn *os.File, first []byte) error {
	_ = s.conn.c.SetWriteDeadline(time.Now().Add(sendConnTimeout))
	defer func() { _ = s.conn.c.SetWriteDeadline(time.Time{}) }()
	return s.conn.write(&message{Kind: kindConn, First: first}, []*os.File{conn})
}

// File returns a duplicate of the socket, for AdoptServer after an exec.
func (s *Server) File() (*os.File, error) {
	f, err := s.conn.c.File()
	if err != nil {
		return nil, fmt.Errorf("duplicate IPC socket: %w", err)
	}
	return f, nil
}

// AdoptServer returns a Server for a socket whose handshake is complete. It closes
// f.
func AdoptServer(f *os.File) (*Server, error) {
	c, err := newConn(f)
	if err != nil {
		return nil, err
	}
	return newServer(c), nil
}

func (s *Server) handleHello(h Handler, m *message) error {
	if m.Hello == nil || m.Hello.Version != Version {
		return fmt.Errorf("child does not use protocol version %d; restart the node", Version)
	}
	w, beat, err := h.Welcome(m.Hello.PID)
	if err != nil {
		return fmt.Errorf("handshake: %w", err)
	}
	w.Version = Version
	var files []*os.File
	if beat != nil {
		w.SharedHeartbeat = true
		files = append(files, beat)
		defer beat.Close()
	}
	if err := s.conn.write(&message{Kind: kindWelcome, Welcome: &w}, files); err != nil {
		return err
	}
	s.greeted.Store(true)
	return nil
}

// maxPipeBytes bounds what Metrics reads.
const maxPipeBytes = 16 << 20

// Metrics returns the metrics of the traffic process, in Prometheus's text
// form.
func (s *Server) Metrics(ctx context.Context) ([]byte, error) {
	if !s.greeted.Load() {
		return nil, errors.New("ask for metrics: the process has only just started")
	}
	r, w, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("ask for metrics: %w", err)
	}
	defer r.Close()
	err = s.conn.write(&message{Kind: kindMetrics}, []*os.File{w})
	w.Close()
	if err != nil {
		return nil, err
	}
	// A process that hangs never closes its end.
	stop := context.AfterFunc(ctx, func() { _ = r.SetReadDeadline(time.Now()) })
	defer stop()
	data, err := io.ReadAll(io.LimitReader(r, maxPipeBytes))
	if err != nil {
		return nil, fmt.Errorf("wait for metrics: %w", errors.Join(ctx.Err(), err))
	}
	return data, nil
}

// Close closes the connection.
func (s *Server) Close() error { return s.conn.close() }
