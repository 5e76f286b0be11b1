package limit

import (
	"errors"
	"io"

	"google.golang.org/grpc"
)

// ServerOptions returns the limits that every gRPC server has: on the time to the first bytes,
// the size of headers and of a request in bytes, and the open calls of one connection.
// They refuse compressed requests.
func ServerOptions(maxRequestBytes int, maxCalls uint32) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ConnectionTimeout(PrefaceTimeout),
		grpc.MaxHeaderListSize(MaxHeaderBytes),
		grpc.MaxRecvMsgSize(maxRequestBytes),
		grpc.MaxConcurrentStreams(maxCalls),
		grpc.RPCDecompressor(noGzip{}), //nolint:staticcheck // its successor cannot be set for one server
	}
}

// noGzip fails compressed requests, which cost a server a thousand times their size. A library in
// the binary registers gzip for all servers.
type noGzip struct{}

func (noGzip) Type() string { return "gzip" }

func (noGzip) Do(io.Reader) ([]byte, error) { return nil, errors.New("compression is not supported") }
