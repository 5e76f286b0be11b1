package upstream

import (
	"context"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"trivet/internal/rpc/tlsbatch"
	"trivet/tunnel/flow"
)

// A stream's receive window is the most that a server buffers when the other end of the tunnel does
// not read. It also limits the stream to one window for each round trip. Sizes are in bytes.
const (
	// initialWindow is enough inside a cluster, and for 40 Mbit/s at a round trip of 50 ms.
	initialWindow = 256 << 10
	// maxWindow allows 500 Mbit/s at that round trip.
	maxWindow = 4 << 20
	// connWindow bounds only the data in flight, because gRPC returns this credit on receipt.
	connWindow = 8 << 20

	// All windows of a connection may together grow by connGrowth, and those of a process by processGrowth.
	connGrowth    = 32 << 20
	processGrowth = 256 << 20
)

const (
	// maxRoundTrip is the longest round trip for which a window grows. A sender that needs longer to
	// use its window is slow for another reason.
	maxRoundTrip = 500 * time.Millisecond
	// minRoundTrip is the shortest. A receiver that never waits this long for data gains nothing from more of it.
	minRoundTrip = 5 * time.Millisecond
)

// ServerOptions returns the flow control and the buffers of a gRPC server with tunnels. Every stream starts with a
// small window. That of a tunnel doubles while it limits the sender, as long as the budgets of its
// connection and of this process last.
//
// gRPC's own dynamic windows do not suit tunnels. They grow to 16 MiB for all streams of a connection at
// once, including the stalled ones, and they cost a ping for almost every small request.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.StaticStreamWindowSize(initialWindow),
		grpc.StaticConnWindowSize(connWindow),
		grpc.WriteBufferSize(tlsbatch.WriteBufferBytes),
		grpc.ChainStreamInterceptor(func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if info.IsClientStream {
				stream = &growingStream{ServerStream: stream, meter: windowMeter{size: initialWindow}}
			}
			return next(srv, stream)
		}),
	}
}

// A growingStream enlarges its receive window while [Serve] or [Relay] reads from it.
type growingStream struct {
	grpc.ServerStream
	meter windowMeter
}

func (s *growingStream) RecvMsg(v any) error {
	m, isTunnel := v.(*message)
	if !isTunnel {
		return s.ServerStream.RecvMsg(v)
	}
	asked := time.Now()
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if s.meter.record(m.payloadLen(), asked, time.Now()) {
		s.double()
	}
	return nil
}

func (s *growingStream) double() {
	extra := s.meter.size
	window, ok := findRecvWindow(s.Context())
	if ok && extra < maxWindow && growth.reserve(s.Context(), extra) {
		window.grow(uint32(extra))
		s.meter.size += extra
	}
}

// A windowMeter tells whether a receive window limits its sender. It judges each period in which
// one window of data arrives.
type windowMeter struct {
	size int // of the window, in bytes

	// These describe the current period.
	start       time.Time
	received    int
	longestWait time.Duration
}

// record counts n bytes for which the receiver waited from asked to now. It reports whether they end a period in which
// the window was the limit: the sender used all of it in about one round trip, and still left the receiver waiting.
func (w *windowMeter) record(n int, asked, now time.Time) (limiting bool) {
	if w.received == 0 {
		w.start = asked
	}
	w.received += n
	w.longestWait = max(w.longestWait, now.Sub(asked))
	if w.received < w.size {
		return false
	}
	limiting = now.Sub(w.start) <= maxRoundTrip && w.longestWait >= minRoundTrip
	*w = windowMeter{size: w.size}
	return limiting
}

// growth is shared by all servers of this process, because they share its memory.
var growth = newGrowthBudget()

// A growthBudget bounds the bytes by which windows have grown. One user's stalled streams use up
// only the share of their own connection. It is safe for concurrent use.
type growthBudget struct {
	mu      sync.Mutex
	process flow.Budget
	conns   map[net.Addr]*flow.Budget // by the pointer that all streams of a connection share
}

func newGrowthBudget() *growthBudget {
	return &growthBudget{process: flow.Budget{Bytes: processGrowth}, conns: make(map[net.Addr]*flow.Budget)}
}

// reserve takes n bytes until the server stream with the context ctx ends, and reports whether it succeeded.
func (b *growthBudget) reserve(ctx context.Context, n int) bool {
	from, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	conn := b.conns[from.Addr]
	if conn == nil {
		conn = &flow.Budget{Bytes: connGrowth}
	}
	if !conn.Reserve(n) {
		return false
	}
	if !b.process.Reserve(n) {
		conn.Release(n)
		return false
	}
	b.conns[from.Addr] = conn
	context.AfterFunc(ctx, func() { b.release(from.Addr, n) })
	return true
}

func (b *growthBudget) release(from net.Addr, n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.process.Release(n)
	conn := b.conns[from]
	conn.Release(n)
	if conn.Used() == 0 {
		delete(b.conns, from)
	}
}
