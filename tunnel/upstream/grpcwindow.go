package upstream

import (
	"context"
	"reflect"
	"sync"

	"google.golang.org/grpc"
)

// grpc-go cannot set the window of a single stream, so this file reaches into its private state.
// TestWindowGrowsOnALongLink fails if an upgrade changes that state or its meaning.

// A recvWindow points into the flow control of one server stream: the type inFlow in grpc-go's
// internal/transport/flowcontrol.go.
type recvWindow struct {
	mu *sync.Mutex
	// limit is the size of the window. pendingUpdate is the credit that the sender has not been given yet.
	limit, pendingUpdate *uint32
}

// findRecvWindow returns the window of the server stream with the context ctx. It reports false for another transport.
func findRecvWindow(ctx context.Context) (w recvWindow, ok bool) {
	stream := reflect.Indirect(reflect.ValueOf(grpc.ServerTransportStreamFromContext(ctx)))
	if stream.Kind() != reflect.Struct {
		return w, false
	}
	inFlow := stream.FieldByName("fc")
	if inFlow.Kind() != reflect.Struct {
		return w, false
	}
	w = recvWindow{
		mu:            findField[sync.Mutex](inFlow, "mu"),
		limit:         findField[uint32](inFlow, "limit"),
		pendingUpdate: findField[uint32](inFlow, "pendingUpdate"),
	}
	return w, w.mu != nil && w.limit != nil && w.pendingUpdate != nil
}

// findField returns the address of a field of the struct v, or nil unless it exists and has the type T.
func findField[T any](v reflect.Value, name string) *T {
	field := v.FieldByName(name)
	if !field.CanAddr() || field.Type() != reflect.TypeFor[T]() {
		return nil
	}
	return (*T)(field.Addr().UnsafePointer())
}

// grow enlarges the window by n bytes, which must be at least a third of its size. gRPC sends the
// pending credit at the next read, because it is then at least a quarter of the window.
// The server must have static windows, or gRPC would overwrite the limit.
func (w recvWindow) grow(n uint32) {
	w.mu.Lock()
	defer w.mu.Unlock()
	*w.limit += n
	*w.pendingUpdate += n
}
