//go:build linux

package forward

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/tunnel/carrier"
)

var errShuttingDown = errs.Errorf(codes.Unavailable, "node is shutting down")

// newStream starts serving a stream that a client opened.
type newStream struct {
	stream *carrier.Stream
	serve  func(context.Context, *carrier.Stream)
}

func (newStream) isMessage() {}

// ServeStream takes ownership of st and passes it to serve in a worker, which Drain
// waits for and Stop cancels. It blocks while the mailbox is full.
func (f *Forwarder) ServeStream(ctx context.Context, st *carrier.Stream, serve func(context.Context, *carrier.Stream)) {
	if f.ref.Push(ctx, newStream{st, serve}) != nil {
		f.dropStream(st, errShuttingDown)
	}
}

func (f *Forwarder) dropStream(st *carrier.Stream, cause error) {
	f.metrics.dialsDropped.Inc()
	st.Reset(cause)
}

// runStream serves one stream. A panic affects only that stream.
func (f *Forwarder) runStream(ctx context.Context, m newStream) {
	defer panics.Recover(m.stream.Reset)
	m.serve(ctx, m.stream)
}
