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
	Attach(context.Context, Request) (Attached, []*os.File, error)
	// Detach ends an attachment; one that is not there is no error.
	Detach(uid string) error
	// Beat is called for a heartbeat that came as a message.
	Beat()
	// Status is called for a status.
	Status(Status)
	// Ready is called when the process can take another one's place, Retired when it
	// has given up its own; see Client.Retired.
	Ready()
	Retired(sessions []string)
	// Pass gives a client's connection, which Serve closes, to the process that it is
	// for.
	Pass(process string, conn *os.File, first []byte) error
	// Listen returns the listener for clients, which Serve closes; nil: there is none.
	Listen() (*os.File, error)
}

// Server is the holder's side.
type Server struct {
	conn *conn
	// greeted says that the process has its welcome, before which it understands
	// nothing else.
	greeted atomic.Bool
	// turn is held while a message is read and answered.
	turn sync.Mutex
}

func newServer(c *conn) *Server { return &Server{conn: c} }

// Serve answers one traffic process until it is gone, which is no error, or
// until ctx ends.
func (s *Server) Serve(ctx context.Context, h Handler) error {
	stop := context.AfterFunc(ctx, func() { _ = s.conn.c.SetReadDeadline(time.Now()) })
	defer stop()
	for {
		err := s.conn.await()
		if err == nil {
			err = s.next(ctx, h)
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

// next answers the message that has come.
func (s *Server) next(ctx context.Context, h Handler) error {
	s.turn.Lock()
	defer s.turn.Unlock()
	m, files, err := s.conn.read()
	if err != nil {
		return err
	}
	defer closeAll(files)
	return s.answer(ctx, h, m, files)
}

// Pause waits until no message is being answered; those that come then wait for Resume,
// or for who continues the conversation.
func (s *Server) Pause() { s.turn.Lock() }

// Resume ends Pause.
func (s *Server) Resume() { s.turn.Unlock() }

func (s *Server) answer(ctx context.Context, h Handler, m *message, files []*os.File) error {
	switch m.Kind {
	case kindHello:
		return s.welcome(h, m)
	case kindAttach:
		if m.Attach == nil {
			return errors.New("traffic process asks for an attachment and does not say to what")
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
	case kindBeat:
		h.Beat()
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
			reply.Error = fmt.Sprintf("%d descriptors are no client", len(files))
		} else if err := h.Pass(m.Process, files[0], m.First); err != nil {
			reply.Error = err.Error()
		}
		return s.conn.write(reply, nil)
	case kindListen:
		return s.listen(h, m)
	default:
		return fmt.Errorf("traffic process sent a message of unknown kind %q", m.Kind)
	}
	return nil
}

func (s *Server) listen(h Handler, m *message) error {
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

// Begin tells the process that it serves from now on; see Events.
func (s *Server) Begin(sessions []string) error {
	return s.conn.write(&message{Kind: kindBegin, Sessions: sessions}, nil)
}

// Retire tells the process that another one is ready to take its place.
func (s *Server) Retire() error { return s.conn.write(&message{Kind: kindRetire}, nil) }

// giveWithin bounds the wait for a process that does not read.
const giveWithin = time.Second

// Give gives the process a client's connection, which stays the caller's too.
func (s *Server) Give(conn *os.File, first []byte) error {
	_ = s.conn.c.SetWriteDeadline(time.Now().Add(giveWithin))
	defer func() { _ = s.conn.c.SetWriteDeadline(time.Time{}) }()
	return s.conn.write(&message{Kind: kindClient, First: first}, []*os.File{conn})
}

// File returns a second descriptor of the conversation, for Continue in the program that
// takes this one's place.
func (s *Server) File() (*os.File, error) {
	f, err := s.conn.c.File()
	if err != nil {
		return nil, fmt.Errorf("hand over the socket to the traffic process: %w", err)
	}
	return f, nil
}

// Continue goes on with a conversation that another program has begun. It owns the file.
func Continue(f *os.File) (*Server, error) {
	c, err := newConn(f)
	if err != nil {
		return nil, err
	}
	return newServer(c), nil
}

func (s *Server) welcome(h Handler, m *message) error {
	if m.Hello == nil || m.Hello.Version != Version {
		return fmt.Errorf("traffic process speaks another version than %d; was the program replaced? Restart the node", Version)
	}
	w, beat, err := h.Welcome(m.Hello.PID)
	if err != nil {
		return fmt.Errorf("welcome the traffic process: %w", err)
	}
	w.Version = Version
	var files []*os.File
	if beat != nil {
		w.SharedBeat = true
		files = append(files, beat)
		defer beat.Close()
	}
	if err := s.conn.write(&message{Kind: kindWelcome, Welcome: &w}, files); err != nil {
		return err
	}
	s.greeted.Store(true)
	return nil
}

// maxMetrics bounds what Metrics reads.
const maxMetrics = 16 << 20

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
	data, err := io.ReadAll(io.LimitReader(r, maxMetrics))
	if err != nil {
		return nil, fmt.Errorf("wait for metrics: %w", errors.Join(ctx.Err(), err))
	}
	return data, nil
}

// Close ends the conversation; the other side sees it.
func (s *Server) Close() error { return s.conn.close() }
