package inspector

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
)

const (
	// maxIdle is the time for which a connection is kept. It is far below the timeout of any server.
	maxIdle = 100 * time.Millisecond
	// A server with Nagle's algorithm waits for a delayed ACK within each response on a kept connection, but not on a new
	// one. After maxStalls responses that have taken stallTime from their first byte, no connection is kept.
	maxStalls, stallTime = 3, 30 * time.Millisecond
	// closeWait is the time that a program takes at most to close a connection after a response, and a reset to come back.
	closeWait = 50 * time.Millisecond
	// endWait is how long a program may take to close a shared connection. After that, its responses are in doubt.
	endWait = time.Second
	// keptForKeep is the number of results that [Sender.Keep] accepts. A build is asked a few more times after its verdict.
	keptForKeep = 8
)

// A Sender replays requests from this process, one at a time. The history gets only those that are passed to
// [Sender.Keep]. The caller must close it.
type Sender struct {
	// Skims lets a result of [Sender.SendTo] lack the headers and the body of a plain success, which then need no masking.
	Skims bool
	// Shares lets reads share a connection. The caller must then consult [Sender.MayHaveMixedUp] before it relies on a result.
	Shares bool

	history *History
	store   capture.Store
	run     string
	memo    maskMemo
	// idle is the connection of the last request, if the next may use it, and last is that request.
	idle *replay
	last *capture.Exchange
	// trusts is set once the program has left a connection open, and distrusts once it has closed one without saying so.
	trusts, distrusts bool
	stalls            int
	// mayHaveMixedUp is set once a shared connection has not been seen to end after its last response.
	mayHaveMixedUp bool
}

// NewSender returns a Sender for the requests of h.
func (h *History) NewSender() *Sender { return &Sender{history: h, run: h.archive.newRunName()} }

// Close closes the connection that s has kept.
func (s *Sender) Close() {
	if s.idle != nil {
		s.end(s.idle, nil)
		s.idle = nil
	}
}

// MayHaveMixedUp closes s, and reports whether a request may have got the response to another. That happens on a
// shared connection if the program answers one request twice, and shows only in a response that is left over at the end.
func (s *Sender) MayHaveMixedUp() bool {
	s.Close()
	return s.mayHaveMixedUp
}

// end closes a connection whose latest exchange has had the result err.
func (s *Sender) end(r *replay, err error) {
	if r.isShared && err == nil && !r.endsHere() {
		s.mayHaveMixedUp = true
	}
	r.end(err)
}

// SendTo replays r, with its real credentials, to a result of [ParseAddress], which must be the same for all calls.
// It returns the new request once that is settled.
func (s *Sender) SendTo(ctx context.Context, r *Request, to capture.Origin) (Detail, error) {
	if r.Err != nil {
		return Detail{}, r.Err
	}
	s.store.Trim(keptForKeep - 1)
	e, err := s.send(ctx, r.replay, to)
	if err != nil {
		return Detail{}, err
	}
	if s.Skims && isPlainSuccess(e) {
		d := r.Detail // which has masked the request
		d.Summary, d.Phases = newSummary(formatID(s.run, e.ID), e, d.FullTarget), splitPhases(e.Timing)
		d.Response, d.exchange = Message{Size: uint64(e.Response.Size)}, e
		return d, nil
	}
	return s.describe(e), nil
}

// isPlainSuccess reports whether the status says all about the outcome of e. It does not for gRPC, for a body that may
// fail to decode, or for markup, which may ask for a login.
func isPlainSuccess(e *capture.Exchange) bool {
	m := &e.Response
	isWhole := m.Complete && m.Size <= capture.MaxBody
	mayBeGRPC := m.Trailer != nil || isFramed(e.Request.Header) || m.Header.Get("grpc-status") != ""
	isPlainBody := listCodings(m.Header) == nil && bytes.IndexByte(m.Body, '<') < 0
	return e.Status/100 == 2 && isWhole && !mayBeGRPC && isPlainBody
}

func (s *Sender) describe(e *capture.Exchange) Detail {
	return describeWith(masker{memo: &s.memo}, formatID(s.run, e.ID), e)
}

// SendOver is like [Sender.SendTo] for a new connection from dial, and a result that is not to be kept.
func (s *Sender) SendOver(ctx context.Context, r *Request, dial func(context.Context) (net.Conn, error)) (Detail, error) {
	s.store.Trim(0)
	e, err := s.send(ctx, r.replay, capture.Origin{Dial: dial})
	if err != nil {
		return Detail{}, err
	}
	return s.describe(e), nil
}

// Keep adds a result of [Sender.SendTo] to the history. It must be one of the last few.
func (s *Sender) Keep(d Detail) error {
	data := s.store.Encode(d.exchange.ID)
	if data == nil {
		return errs.Errorf(codes.NotFound, "request %s was evicted by later ones", d.ID)
	}
	err := s.history.archive.create()
	if err == nil {
		err = s.history.archive.write(d.ID, data)
	}
	if err != nil {
		return fmt.Errorf("save captured requests: %w", err)
	}
	return nil
}

// send returns the new exchange once that is settled.
func (s *Sender) send(ctx context.Context, req replayRequest, to capture.Origin) (*capture.Exchange, error) {
	e, err := req.loadFor(s.history.archive, to)
	if err != nil {
		return nil, err
	}
	s.store.Cluster = e.Cluster
	number, err := s.exchange(ctx, e)
	if err := cmp.Or(ctx.Err(), err); err != nil {
		return nil, err
	}
	return s.store.Get(number), nil
}

// exchange sends e, and returns the number of the new exchange.
func (s *Sender) exchange(ctx context.Context, e *capture.Exchange) (uint64, error) {
	var lost uint64
	if r := s.takeIdle(e); r != nil {
		err := r.send(ctx, s.store.NewRecorder(e.Origin), e)
		if !r.respondedAt.IsZero() || ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded) {
			s.release(r, e, err)
			return r.id, nil
		}
		// Unless the connection was lost already, the loss is the program's answer, which another attempt could hide.
		wasUnread := r.wasClosedBefore(err)
		r.end(err)
		if !wasUnread && !losesConnection(ctx, s.last) {
			return r.id, nil
		}
		lost, s.distrusts = r.id, true
	}
	s.Close() // a program with one thread would not accept another connection
	r, err := dialReplay(ctx, e, streamWait)
	switch {
	case err != nil && lost != 0: // the request may have crashed the program
		return lost, nil
	case err != nil:
		return 0, fmt.Errorf("send request: %w", err)
	}
	err = r.send(ctx, s.store.NewRecorder(e.Origin), e)
	s.release(r, e, err)
	if r.id == 0 {
		return 0, fmt.Errorf("send request: %w", cmp.Or(err, io.ErrUnexpectedEOF))
	}
	return r.id, nil
}

// takeIdle returns the kept connection if e may use it, or nil.
func (s *Sender) takeIdle(e *capture.Exchange) *replay {
	// A request that meets a closed connection is sent again, which a write must never be.
	isSafe := e.Method == http.MethodGet || e.Method == http.MethodHead || e.Method == http.MethodOptions
	r := s.idle
	if r == nil || !isSafe || e.Proto == capture.HTTP2 || time.Since(r.watch.State().IdleSince) >= maxIdle {
		return nil
	}
	if !s.trusts && !r.staysIdle() {
		s.distrusts = true
		return nil
	}
	s.idle, s.trusts, r.isShared = nil, true, true
	return r
}

// release keeps or ends the connection on which e was sent with the result err.
func (s *Sender) release(r *replay, e *capture.Exchange, err error) {
	// After an error, or without reading the body of a request, many servers close a connection and do not say so.
	isClean := err == nil && r.status < http.StatusBadRequest && len(e.Request.Body) == 0
	if isClean && time.Since(r.respondedAt) > stallTime {
		s.stalls++
	}
	// losesConnection may repeat e. HEAD is left out, because some servers send a body for it.
	isRepeatable := e.Method == http.MethodGet || e.Method == http.MethodOptions
	keepsConnections := s.Shares && e.Network == "tcp" && !s.distrusts && s.stalls < maxStalls
	if isClean && isRepeatable && keepsConnections && !r.watch.State().IdleSince.IsZero() {
		s.idle, s.last = r, e
		return
	}
	s.end(r, err)
}

// endsHere tells the program that no request follows, and reports whether it closes the connection without sending more.
func (r *replay) endsHere() bool {
	if conn, ok := r.Conn.(*net.TCPConn); ok {
		_ = conn.CloseWrite() // if it fails, so does the read
	}
	_ = r.SetReadDeadline(time.Now().Add(endWait)) // likewise
	_, err := r.Conn.Read(make([]byte, 1))
	return errors.Is(err, io.EOF)
}

// staysIdle reports whether the program neither closes the connection nor sends more after a response.
func (r *replay) staysIdle() bool {
	_ = r.SetReadDeadline(time.Now().Add(closeWait)) // if it fails, so does the read
	_, err := r.Conn.Read(make([]byte, 1))
	return errors.Is(err, os.ErrDeadlineExceeded) && r.SetReadDeadline(time.Time{}) == nil
}

// wasClosedBefore reports whether the program is known to have closed the connection before the request came.
// err has ended the exchange.
func (r *replay) wasClosedBefore(err error) bool {
	if r.receivedBytes > 0 || !errors.Is(err, io.EOF) {
		return false
	}
	// TCP has then answered the request with a reset, and this write fails.
	time.Sleep(closeWait)
	_, err = r.Conn.Write([]byte("\r\n"))
	return err != nil
}

// losesConnection repeats a read, and reports whether the program answers it and then spoils the connection.
func losesConnection(ctx context.Context, e *capture.Exchange) bool {
	r, err := dialReplay(ctx, e, streamWait)
	if err != nil {
		return false
	}
	err = r.send(ctx, new(capture.Store).NewRecorder(e.Origin), e)
	defer r.end(err)
	return err == nil && !r.staysIdle()
}
