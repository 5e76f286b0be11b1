package carrier

import (
	"cmp"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/stringsx"
	"trivet/internal/sys/sockutil"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/flow"
)

// Reasons for this package's errors.
const (
	// ReasonNoCarrier means that the client is not connected to the node.
	ReasonNoCarrier = "CARRIER_NONE"
	// ReasonLost means that a mux could not be resumed.
	ReasonLost = "CARRIER_STREAM_LOST"
)

var (
	errAbsent   = errs.New(codes.Unavailable, ReasonNoCarrier, "client is not connected to this node")
	errClosed   = errs.Errorf(codes.Unavailable, "tunnel closed")
	errReplaced = errs.Errorf(codes.Aborted, "carrier replaced by a newer one")
	errCanceled = errs.Errorf(codes.Aborted, "stream canceled")
	// errDeclined is the only error with this code and reason.
	errDeclined = errs.New(codes.Aborted, tunnel.ReasonRejected, "the intercept has ended")
	errReset    = errs.New(codes.Aborted, tunnel.ReasonDisconnected, "%w", sockutil.ErrConnReset)
)

// An UndeliveredError is returned by [Splice] on a node if the client went away
// before acknowledging the stream, or declined it. The local connection is still open, and nothing
// has been written to it.
//
// The client will not act on the stream later.
type UndeliveredError struct {
	// Data holds everything that was read from the local connection.
	Data []byte
	// Sent counts the first bytes of Data on which the client may already have acted, because the path
	// may have failed between their delivery and its acknowledgment.
	Sent int
}

func (e *UndeliveredError) Error() string { return errAbsent.Error() }

// Unwrap returns an error with [ReasonNoCarrier].
func (e *UndeliveredError) Unwrap() error { return errAbsent }

// encodeError converts err for the peer. The result fits in flow.MaxMetadata.
func encodeError(err error) *carrierv1.Error {
	e := errs.From(err)
	return &carrierv1.Error{
		Code: uint32(e.Code), Reason: stringsx.Truncate(e.Reason, 64),
		Message: stringsx.Truncate(e.Message, flow.MaxMetadata/2), Hint: stringsx.Truncate(e.Hint, flow.MaxMetadata/4),
	}
}

func decodeError(m *carrierv1.Error) error {
	return errs.New(cmp.Or(codes.Code(m.GetCode()), codes.Unknown), m.GetReason(), "%s", m.GetMessage()).WithHint("%s", m.GetHint())
}
