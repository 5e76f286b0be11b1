package limit

import (
	"google.golang.org/grpc"
)

// ServerOptions returns the limits that every gRPC server has: on the time to the first bytes,
// the size of headers and of a request in bytes, and the open calls of one connection.
func ServerOptions(maxRequestBytes int, maxCalls uint32) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ConnectionTimeout(PrefaceTimeout),
		grpc.MaxHeaderListSize(MaxHeaderBytes),
		grpc.MaxRecvMsgSize(maxRequestBytes),
		grpc.MaxConcurrentStreams(maxCalls),
	}
}
