package limit

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
)

// FrameHeaderBytes is the size of the header of an HTTP/2 frame.
const FrameHeaderBytes = 9

// WriteBufferBytes is the write buffer of a gRPC server that uses [EndsBacklog].
const WriteBufferBytes = 32 << 10

// EndsBacklog reports whether a gRPC server's queue was empty when it began to write p. That queue
// has no limit in bytes, and keeps the replies of canceled calls while the peer does not read.
// gRPC writes less than its whole buffer only once it has nothing left.
func EndsBacklog(p []byte) bool { return len(p) < WriteBufferBytes }

// EchoFactor converts the size of a request's encoded headers to that of a reply that quotes them:
// Huffman coding fits 8 bytes in 5, and quoting makes 4 of each.
const EchoFactor = 7

// RefuseGzip returns an option that fails compressed requests, which gRPC would inflate before
// anything can charge for them. A library in the binary registers gzip for all servers.
func RefuseGzip() grpc.ServerOption {
	return grpc.RPCDecompressor(gzipRefuser{}) //nolint:staticcheck // its successor cannot be set for one server
}

type gzipRefuser struct{}

func (gzipRefuser) Type() string { return "gzip" }
func (gzipRefuser) Do(io.Reader) ([]byte, error) {
	return nil, errors.New("compression is not supported")
}

// A FrameReader reads what an HTTP/2 client sends, and changes no byte. Read never returns bytes
// of two frames, so a server has handled all earlier frames when it asks for the next.
type FrameReader struct {
	// Reader may be used to peek at the current frame.
	*bufio.Reader
	admit func() error
	left  int // bytes of the current frame that Read has yet to return
}

// NewFrameReader returns a FrameReader that calls admit before each frame. admit must call
// [FrameReader.Next], and its error becomes that of Read.
func NewFrameReader(r io.Reader, bufferBytes int, admit func() error) *FrameReader {
	return &FrameReader{Reader: bufio.NewReaderSize(r, bufferBytes), admit: admit, left: len(http2.ClientPreface)}
}

// Read implements io.Reader.
func (r *FrameReader) Read(p []byte) (int, error) {
	if r.left == 0 {
		if err := r.admit(); err != nil {
			return 0, err
		}
	}
	n, err := r.Reader.Read(p[:min(len(p), r.left)])
	r.left -= n
	return n, err
}

// Next waits for the header of the next frame, and returns it.
func (r *FrameReader) Next() (http2.FrameHeader, error) {
	b, err := r.Peek(FrameHeaderBytes)
	if err != nil {
		return http2.FrameHeader{}, err
	}
	f := ParseFrameHeader(b)
	r.left = FrameHeaderBytes + int(f.Length)
	return f, nil
}

// ParseFrameHeader decodes the first FrameHeaderBytes of b.
func ParseFrameHeader(b []byte) http2.FrameHeader {
	return http2.FrameHeader{
		Length: binary.BigEndian.Uint32(b) >> 8, Type: http2.FrameType(b[3]), Flags: http2.Flags(b[4]),
		StreamID: binary.BigEndian.Uint32(b[5:]) &^ (1 << 31),
	}
}
