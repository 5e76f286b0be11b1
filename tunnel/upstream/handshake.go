package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
)

// handshakeTimeout bounds the wait for each handshake message from the opener.
const handshakeTimeout = 10 * time.Second

var errEndedEarly = errs.Errorf(codes.FailedPrecondition, "open tunnel: server ended the stream before StreamOK")

// connectError returns a FailedPrecondition error. Its text is prescribed by
// Telepresence and must not change.
func connectError(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.FailedPrecondition,
		"failed to connect stream: %w", fmt.Errorf(format, args...))
}

// Open performs the opener's handshake and returns the server's protocol version.
// It sends StreamInfo and, if clientSession is set, Session, and then waits for
// StreamOK. On error the caller must cancel the stream.
func Open(ctx context.Context, s Stream, si StreamInfo, clientSession string) (uint64, error) {
	info, err := NewStreamInfo(si)
	if err != nil {
		return 0, err
	}
	if err := validateSession(clientSession); err != nil {
		return 0, fmt.Errorf("open tunnel: client: %w", err)
	}
	err = s.Send(info)
	if err == nil && clientSession != "" {
		// Telepresence sends this after StreamOK, which costs a round trip. The server reads them in order.
		err = s.Send(NewSession(clientSession))
	}
	// Send returns io.EOF if the server ended the stream; Recv returns the status.
	if err != nil && !errors.Is(err, io.EOF) {
		return 0, fmt.Errorf("open tunnel: send the handshake: %w", err)
	}
	m, err := recvContext(ctx, s)
	switch {
	case errors.Is(err, io.EOF):
		return 0, errEndedEarly
	case err != nil:
		return 0, fmt.Errorf("open tunnel: wait for StreamOK: %w", err)
	}
	f, err := ParseFrame(m.GetPayload())
	if err != nil {
		return 0, errs.Errorf(codes.FailedPrecondition, "open tunnel: %w", err)
	}
	if f.Code != CodeStreamOK {
		return 0, errs.Errorf(codes.FailedPrecondition,
			"open tunnel: first reply was %s, not StreamOK", f.Code)
	}
	version, err := ParseStreamOK(f.Body)
	if err != nil {
		return 0, errs.Errorf(codes.FailedPrecondition, "open tunnel: StreamOK: %w", err)
	}
	return version, nil
}

// Accept performs the server's handshake: it reads StreamInfo and sends StreamOK.
// The stream handler should return any error unchanged.
func Accept(s Stream) (StreamInfo, error) {
	si, err := ReadStreamInfo(s)
	if err != nil {
		return StreamInfo{}, err
	}
	return si, SendStreamOK(s)
}

// ReadStreamInfo is the first half of [Accept].
func ReadStreamInfo(s Stream) (StreamInfo, error) {
	m, err := recvHandshake(s)
	switch {
	case errors.Is(err, io.EOF):
		return StreamInfo{}, connectError("initial message was not StreamInfo")
	case err != nil:
		return StreamInfo{}, fmt.Errorf("accept tunnel: wait for StreamInfo: %w", err)
	}
	f, err := ParseFrame(m.GetPayload())
	if err != nil || f.Code != CodeStreamInfo {
		return StreamInfo{}, connectError("initial message was not StreamInfo")
	}
	si, err := ParseStreamInfo(f.Body)
	if err != nil {
		return StreamInfo{}, connectError("malformed Connect message").WithMeta("cause", err.Error())
	}
	return si, nil
}

// SendStreamOK is the second half of [Accept].
func SendStreamOK(s Stream) error {
	if err := s.Send(NewStreamOK()); err != nil {
		return fmt.Errorf("accept tunnel: send StreamOK: %w", err)
	}
	return nil
}

// ReadSession reads the Session message that follows an agent's StreamInfo and
// returns the client session ID. The stream handler should return any error
// unchanged. If the stream answers a dial request instead, its DialOK or DialReject
// is returned along with the error.
func ReadSession(s Stream) (session string, dialResult *manager.TunnelMessage, err error) {
	m, err := recvHandshake(s)
	switch {
	case errors.Is(err, io.EOF):
		return "", nil, connectError("second message was not Session")
	case err != nil:
		return "", nil, fmt.Errorf("accept tunnel: wait for Session: %w", err)
	}
	f, err := ParseFrame(m.GetPayload())
	if err != nil || f.Code != CodeSession {
		if f.Code == CodeDialOK || f.Code == CodeDialReject {
			dialResult = m
		}
		return "", dialResult, connectError("second message was not Session")
	}
	id, err := ParseSession(f.Body)
	if err != nil {
		return "", nil, connectError("malformed Session message").WithMeta("cause", err.Error())
	}
	return id, nil, nil
}

// Unread wraps s so that the next Recv returns m.
func Unread(s grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage], m *manager.TunnelMessage) Stream {
	return &unreadStream{s, m}
}

type unreadStream struct {
	grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage]
	first *manager.TunnelMessage // accessed only by Recv
}

func (u *unreadStream) Recv() (*manager.TunnelMessage, error) {
	if m := u.first; m != nil {
		u.first = nil
		return m, nil
	}
	return u.BidiStreamingServer.Recv()
}

// WaitDialOK waits for the peer to connect to its target. Calling it before reading
// from the local connection allows a retry on another stream without data loss.
//
// The error has tunnel.ReasonRejected, tunnel.ReasonDisconnected or
// code FailedPrecondition, or wraps a context or stream error. On error the caller
// must cancel the stream.
func WaitDialOK(ctx context.Context, s Stream) error {
	for {
		m, err := recvContext(ctx, s)
		switch {
		case errors.Is(err, io.EOF):
			return errs.New(codes.Unavailable, tunnel.ReasonDisconnected, "wait for DialOK: stream ended")
		case err != nil:
			return fmt.Errorf("wait for DialOK: %w", err)
		}
		f, err := ParseFrame(m.GetPayload())
		if err != nil {
			return errs.Errorf(codes.FailedPrecondition, "wait for DialOK: %w", err)
		}
		switch f.Code {
		case CodeDialOK:
			return nil
		case CodeDialReject:
			return errs.New(codes.Unavailable, tunnel.ReasonRejected, "wait for DialOK: peer could not connect to the target")
		case CodeDisconnect:
			return errs.New(codes.Unavailable, tunnel.ReasonDisconnected, "wait for DialOK: disconnected")
		case CodeNormal, CodeCloseSend:
			return errs.Errorf(codes.FailedPrecondition, "wait for DialOK: unexpected %s frame", f.Code)
		}
	}
}

var errHandshakeTimeout = errs.Errorf(codes.DeadlineExceeded, "no message within %s", handshakeTimeout)

// recvHandshake calls Recv with handshakeTimeout.
func recvHandshake(s Stream) (*manager.TunnelMessage, error) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), handshakeTimeout, errHandshakeTimeout)
	defer cancel()
	return recvContext(ctx, s)
}

// recvContext calls Recv but returns early if ctx is done. The caller must then end
// the stream to release the goroutine blocked in Recv.
func recvContext(ctx context.Context, s Stream) (*manager.TunnelMessage, error) {
	if aborter, ok := s.(Aborter); ok {
		// Such a stream can be interrupted, which saves a goroutine and two wake-ups.
		stop := context.AfterFunc(ctx, aborter.Abort)
		m, err := s.Recv()
		if !stop() {
			return nil, context.Cause(ctx)
		}
		return m, err
	}
	type result struct {
		m   *manager.TunnelMessage
		err error
	}
	got := make(chan result, 1)
	go func() {
		defer panics.Recover(func(err error) { got <- result{err: err} })
		m, err := s.Recv()
		got <- result{m, err}
	}()
	select {
	case r := <-got:
		return r.m, r.err
	case <-ctx.Done():
		// Prefer a message that has already arrived.
		select {
		case r := <-got:
			return r.m, r.err
		default:
			return nil, context.Cause(ctx)
		}
	}
}
