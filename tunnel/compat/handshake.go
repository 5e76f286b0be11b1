package compat

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
)

// handshakeLimit is how long an opener may take for each of its first
// messages. They need no round trip, so it only has to cover a slow network.
const handshakeLimit = 10 * time.Second

// connectError is FailedPrecondition with a text that published peers know.
func connectError(format string, args ...any) *errs.Error {
	return errs.New(codes.FailedPrecondition, tunnel.ReasonHandshake,
		"failed to connect stream: %w", fmt.Errorf(format, args...))
}

// Open does the opener's handshake: StreamInfo, StreamOK and then, if
// clientSession is not empty, Session (what an agent sends to a manager). It
// returns the server's tunnel version. After an error the stream is of no use
// and the caller must cancel it.
func Open(ctx context.Context, s Stream, si StreamInfo, clientSession string) (uint64, error) {
	info, err := NewStreamInfo(si)
	if err != nil {
		return 0, err
	}
	if err := validateSession(clientSession); err != nil {
		return 0, fmt.Errorf("open tunnel: client: %w", err)
	}
	// A client stream answers io.EOF to Send when the server has ended the
	// stream; Recv then knows why.
	if err := s.Send(info); err != nil && !errors.Is(err, io.EOF) {
		return 0, fmt.Errorf("open tunnel: send StreamInfo: %w", err)
	}
	m, err := recvContext(ctx, s)
	switch {
	case errors.Is(err, io.EOF):
		return 0, errs.New(codes.FailedPrecondition, tunnel.ReasonHandshake,
			"open tunnel: server ended the stream before StreamOK")
	case err != nil:
		return 0, fmt.Errorf("open tunnel: wait for StreamOK: %w", err)
	}
	f, err := ParseFrame(m.GetPayload())
	if err != nil {
		return 0, errs.New(codes.FailedPrecondition, tunnel.ReasonHandshake, "open tunnel: %w", err)
	}
	if f.Code != CodeStreamOK {
		return 0, errs.New(codes.FailedPrecondition, tunnel.ReasonHandshake,
			"open tunnel: first reply was %s, not StreamOK", f.Code)
	}
	version, err := ParseStreamOK(f.Body)
	if err != nil {
		return 0, errs.New(codes.FailedPrecondition, tunnel.ReasonHandshake, "open tunnel: StreamOK: %w", err)
	}
	if clientSession == "" {
		return version, nil
	}
	if err := s.Send(NewSession(clientSession)); err != nil {
		return 0, fmt.Errorf("open tunnel: send Session: %w", err)
	}
	return version, nil
}

// Accept does the server's handshake: StreamInfo, StreamOK. Its errors are what
// the handler should return.
func Accept(s Stream) (StreamInfo, error) {
	m, err := recvWithin(s, handshakeLimit)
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
	if err := s.Send(NewStreamOK()); err != nil {
		return StreamInfo{}, fmt.Errorf("accept tunnel: send StreamOK: %w", err)
	}
	return si, nil
}

// ReadSession reads the Session message that follows an agent's StreamInfo and
// returns the client's session id. Its errors are what the handler should
// return.
func ReadSession(s Stream) (string, error) {
	id, _, err := ReadSecond(s)
	return id, err
}

// ReadSecond is ReadSession for an agent whose stream may also be the answer to
// a request to dial: other is the message then, with the error that it means for
// a stream that must name a session.
func ReadSecond(s Stream) (session string, other *manager.TunnelMessage, err error) {
	m, err := recvWithin(s, handshakeLimit)
	switch {
	case errors.Is(err, io.EOF):
		return "", nil, connectError("second message was not Session")
	case err != nil:
		return "", nil, fmt.Errorf("accept tunnel: wait for Session: %w", err)
	}
	f, err := ParseFrame(m.GetPayload())
	if err != nil {
		return "", nil, connectError("second message was not Session")
	}
	switch f.Code {
	case CodeSession:
	case CodeDialOK, CodeDialReject:
		return "", m, connectError("second message was not Session")
	default:
		return "", nil, connectError("second message was not Session")
	}
	id, err := ParseSession(f.Body)
	if err != nil {
		return "", nil, connectError("malformed Session message").WithMeta("cause", err.Error())
	}
	return id, nil, nil
}

// Unread returns the server side of a stream as it was before m was received.
func Unread(s grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage], m *manager.TunnelMessage) Stream {
	return &unread{s, m}
}

type unread struct {
	grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage]
	first *manager.TunnelMessage // of the goroutine that calls Recv
}

func (u *unread) Recv() (*manager.TunnelMessage, error) {
	if m := u.first; m != nil {
		u.first = nil
		return m, nil
	}
	return u.BidiStreamingServer.Recv()
}

// WaitDialOK waits until the dialling end says that it reached its target. An
// endpoint that calls it before it reads the local connection can still use
// another stream after an error: nothing was consumed. The error then has
// ReasonRejected (DialReject), ReasonDisconnected (Disconnect, or the stream
// ended), ReasonMalformed, or is that of ctx or of the stream. After an error
// the stream is of no use and the caller must cancel it.
func WaitDialOK(ctx context.Context, s Stream) error {
	for {
		m, err := recvContext(ctx, s)
		switch {
		case errors.Is(err, io.EOF):
			return errs.New(codes.Unavailable, tunnel.ReasonDisconnected, "wait for the dial: stream ended")
		case err != nil:
			return fmt.Errorf("wait for the dial: %w", err)
		}
		f, err := ParseFrame(m.GetPayload())
		if err != nil {
			return errs.New(codes.FailedPrecondition, tunnel.ReasonMalformed, "wait for the dial: %w", err)
		}
		switch f.Code {
		case CodeDialOK:
			return nil
		case CodeDialReject:
			return errs.New(codes.Unavailable, tunnel.ReasonRejected, "wait for the dial: the target was not reached")
		case CodeDisconnect:
			return errs.New(codes.Unavailable, tunnel.ReasonDisconnected, "wait for the dial: disconnected")
		case CodeNormal, CodeCloseSend:
			return errs.New(codes.FailedPrecondition, tunnel.ReasonMalformed, "wait for the dial: %s before DialOK", f.Code)
		}
	}
}

// recvWithin is Recv with a limit.
func recvWithin(s Stream, limit time.Duration) (*manager.TunnelMessage, error) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), limit,
		errs.New(codes.DeadlineExceeded, tunnel.ReasonHandshake, "no message within %s", limit))
	defer cancel()
	return recvContext(ctx, s)
}

// recvContext is Recv that gives up with ctx. Recv cannot be interrupted, so
// its goroutine then stays until the caller ends the stream, which it must.
func recvContext(ctx context.Context, s Stream) (*manager.TunnelMessage, error) {
	type result struct {
		m   *manager.TunnelMessage
		err error
	}
	got := make(chan result, 1)
	go func() {
		m, err := s.Recv()
		got <- result{m, err}
	}()
	select {
	case r := <-got:
		return r.m, r.err
	case <-ctx.Done():
		// A message that arrived in the same instant is not lost.
		select {
		case r := <-got:
			return r.m, r.err
		default:
			return nil, context.Cause(ctx)
		}
	}
}
