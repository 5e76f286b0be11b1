package portmux

import (
	"crypto/tls"
	"encoding/binary"
	"io"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
)

// Constants from HTTP/2 (RFC 9113) and HPACK (RFC 7541).
const (
	clientPreface    = 24 // bytes
	frameHeaderBytes = 9
	frameHeaders     = 0x1
	frameSettings    = 0x4
	frameGoAway      = 0x7
	flagEndStream    = 0x1
	flagEndHeaders   = 0x4
	hpackStatus200   = 0x88 // index 8 of the static table
)

// rejectWithStatus rejects a connection after its handshake. If a gRPC peer starts
// an RPC within lingerTime, the RPC fails with code and msg.
func (m *Mux) rejectWithStatus(c *conn, tc *tls.Conn, reason Reason, code codes.Code, msg string) {
	defer m.reject(c, reason, nil)
	if tc.ConnectionState().NegotiatedProtocol != alpnH2 || c.SetDeadline(time.Now().Add(lingerTime)) != nil {
		return
	}
	if stream, err := readFirstRequest(tc); err == nil {
		if _, err := tc.Write(statusFrames(stream, code, msg)); err == nil && tc.CloseWrite() == nil {
			// Drain so that a reset does not discard the response; see rejectAndDrain.
			_, _ = io.CopyN(io.Discard, c.Conn, lingerBytes)
		}
	}
}

// readFirstRequest sends the HTTP/2 server preface and returns the stream ID of the
// peer's first request.
func readFirstRequest(peer io.ReadWriter) (stream uint32, err error) {
	if _, err := peer.Write(appendFrame(nil, frameSettings, 0, 0, nil)); err != nil {
		return 0, err
	}
	in := io.LimitReader(peer, lingerBytes)
	if _, err := io.CopyN(io.Discard, in, clientPreface); err != nil {
		return 0, err
	}
	for {
		var head [frameHeaderBytes]byte
		if _, err := io.ReadFull(in, head[:]); err != nil {
			return 0, err
		}
		length := int64(head[0])<<16 | int64(head[1])<<8 | int64(head[2])
		if _, err := io.CopyN(io.Discard, in, length); err != nil {
			return 0, err
		}
		if head[3] == frameHeaders {
			return binary.BigEndian.Uint32(head[5:]) &^ (1 << 31), nil
		}
	}
}

// statusFrames encodes a trailers-only gRPC response followed by GOAWAY.
func statusFrames(stream uint32, code codes.Code, msg string) []byte {
	fields := []byte{hpackStatus200}
	for _, f := range [][2]string{
		{"content-type", "application/grpc"}, {"grpc-status", strconv.Itoa(int(code))}, {"grpc-message", msg},
	} {
		// Uncompressed literals without indexing. Each must be at most 126 bytes.
		fields = append(fields, 0, byte(len(f[0])))
		fields = append(fields, f[0]...)
		fields = append(fields, byte(len(f[1])))
		fields = append(fields, f[1]...)
	}
	b := appendFrame(nil, frameHeaders, flagEndStream|flagEndHeaders, stream, fields)
	// The GOAWAY payload is the last stream ID and NO_ERROR.
	end := binary.BigEndian.AppendUint32(nil, stream)
	return appendFrame(b, frameGoAway, 0, 0, binary.BigEndian.AppendUint32(end, 0))
}

func appendFrame(b []byte, kind, flags byte, stream uint32, payload []byte) []byte {
	n := len(payload)
	b = append(b, byte(n>>16), byte(n>>8), byte(n), kind, flags)
	return append(binary.BigEndian.AppendUint32(b, stream), payload...)
}
