package httproute

import (
	"errors"
	"math"
	"net/http"
	"strings"
)

const (
	codeRefusedStream = 0x7 // RFC 9113, section 7

	grpcUnavailable = "14"
)

var (
	errCutResponse = errors.New("response is incomplete")
	// errServerGone means that the default destination no longer accepts connections.
	errServerGone = errors.New("server has shut down")
)

// A streamError has the fields of net/http's unexported error for RST_STREAM, which
// converts itself to such types in errors.As.
type streamError struct {
	StreamID, Code uint32
	Cause          error
}

func (streamError) Error() string { return "stream reset" }

// isUnprocessed reports whether the server has certainly not acted on the request.
// Package net/http does not export these errors.
func isUnprocessed(err error) bool {
	reset, _ := errors.AsType[streamError](err)
	return reset.Code == codeRefusedStream ||
		strings.HasSuffix(err.Error(), "graceful shutdown GOAWAY") || strings.HasSuffix(err.Error(), "client conn not usable")
}

// passFailure ends a stream as nearly as possible as it would have ended on a direct
// connection, because callers decide from the kind of failure whether to retry.
func (c *http2Conn) passFailure(w http.ResponseWriter, r *http.Request, diverted bool, err error) {
	switch reset, isReset := errors.AsType[streamError](err); {
	case r.Context().Err() != nil:
		panic(http.ErrAbortHandler)
	case errors.Is(err, errServerGone):
		c.wire.sendShutdownNotice() // first, so that the retry can reach another replica
		c.resetStream(w, codeRefusedStream)
	case errors.Is(err, errTooManyTrailers):
		panic(http.ErrAbortHandler)
	case isReset:
		c.resetStream(w, reset.Code)
	case strings.Contains(err.Error(), "header list larger than"):
		writeHTTP2Error(w, http.StatusRequestHeaderFieldsTooLarge, "the head is larger than the server allows")
	case !errors.Is(err, errCutResponse) && (diverted || isGRPC(r.Header)):
		c.router.Observe(BadGateway)
		writeHTTP2Error(w, http.StatusBadGateway, explainBadGateway(diverted))
	case isGRPC(w.Header()):
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", grpcUnavailable)
		w.Header().Set(http.TrailerPrefix+"Grpc-Message", "trivet: the server closed the connection")
	default:
		// On a direct connection, the caller would get no response, or only a part.
		panic(http.ErrAbortHandler)
	}
}

func isGRPC(h http.Header) bool {
	mediaType, _, _ := strings.Cut(h.Get("Content-Type"), "+")
	return mediaType == "application/grpc"
}

// writeHTTP2Error responds in the router's own name. gRPC maps 502 and 503 to Unavailable.
func writeHTTP2Error(w http.ResponseWriter, status int, text string) {
	w.Header().Set("Cache-Control", "no-store")
	http.Error(w, "trivet: "+text, status)
}

// resetStream aborts the handler. Package net/http always sends INTERNAL_ERROR for that,
// so the code is replaced on the wire.
func (c *http2Conn) resetStream(w http.ResponseWriter, code uint32) {
	if id, ok := findStreamID(w); ok && code <= math.MaxUint8 {
		c.wire.setResetCode(id, byte(code))
	}
	panic(http.ErrAbortHandler)
}
