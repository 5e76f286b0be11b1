package upstream

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/tunnel"
)

// outcome is how one direction, or a whole stream, ended.
type outcome struct {
	end End
	// err is the underlying error, if any.
	err error
}

var (
	errTruncated  = errors.New("server closed the stream before receiving all data")
	errClientGone = errors.New("client disconnected")
)

var clean = outcome{end: EndClean}

// panicked returns the outcome of a direction that has panicked. It aborts both sides.
func panicked(err error) outcome { return outcome{EndCanceled, errs.Bug(err)} }

// asError converts o to an *errs.Error, or nil for a clean close.
func (o outcome) asError() error {
	switch o.end {
	case EndClean:
		return nil
	case EndDisconnected:
		return errs.New(codes.Aborted, tunnel.ReasonDisconnected, "tunnel: connection closed by peer")
	case EndRejected:
		return errs.New(codes.Unavailable, tunnel.ReasonRejected, "tunnel: peer could not connect to the target")
	case EndLocal:
		return errs.Errorf(codes.Aborted, "tunnel: local connection: %w", o.err)
	case EndMalformed:
		return errs.Errorf(codes.FailedPrecondition, "tunnel: %w", o.err)
	case EndIdle:
		return errs.New(codes.DeadlineExceeded, tunnel.ReasonIdle, "tunnel: idle timeout")
	case EndCanceled:
		// Prefer a user-facing cancellation cause.
		if cause, ok := errors.AsType[*errs.Error](o.err); ok {
			return cause
		}
		code := codes.Canceled
		if errors.Is(o.err, context.DeadlineExceeded) {
			code = codes.DeadlineExceeded
		}
		return errs.Errorf(code, "tunnel: %w", o.err)
	}
	code := errs.Code(o.err)
	if code == codes.Unknown || errors.Is(o.err, io.EOF) {
		code = codes.Unavailable
	}
	return errs.Errorf(code, "tunnel: stream: %w", o.err)
}
