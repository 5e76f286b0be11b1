package rows

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	rowv1 "trivet/proto/trivet/row/v1"
)

const (
	// discoverInterval is how often a watch lists the nodes.
	discoverInterval = 2 * time.Second
	// Backoff bounds for a node that is connected but whose stream fails.
	minRetryDelay, maxRetryDelay = 250 * time.Millisecond, 30 * time.Second
)

// An Event is a response or an error from one node.
type Event struct {
	Node string
	// Response holds rows and status changes. It is nil if Err is set.
	Response *rowv1.WatchResponse
	// Joined marks the first response from a node that reconnected or joined after the
	// watch began.
	Joined bool
	// Err reports that the node became unavailable. The watch resumes when it returns.
	Err error
}

// Watch streams a module's rows from all nodes until ctx is done, handle returns an
// error, or the request fails permanently. Calls to handle are serialized. If
// handle is too slow, nodes drop rows and report how many.
func (r *Reader) Watch(ctx context.Context, req *rowv1.WatchRequest, handle func(Event) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	w := &watch{Reader: r, req: req, events: make(chan Event), cancel: cancel, nodes: make(map[string]*nodeState)}
	defer w.wg.Wait()
	defer cancel(nil)
	w.wg.Go(func() { w.discoverNodes(ctx) })
	for {
		select {
		case e := <-w.events:
			if err := handle(e); err != nil {
				return err
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

type watch struct {
	*Reader
	req    *rowv1.WatchRequest
	events chan Event
	cancel context.CancelCauseFunc
	wg     sync.WaitGroup

	mu    sync.Mutex
	nodes map[string]*nodeState // guarded by mu
}

// nodeState tracks the stream to one node.
type nodeState struct {
	open    bool // a stream is open or being opened
	down    bool // the node was reported as unavailable
	backoff retry.Backoff
	retryAt time.Time
}

func newNodeState() *nodeState {
	return &nodeState{backoff: retry.Backoff{Min: minRetryDelay, Max: maxRetryDelay}}
}

// discoverNodes periodically opens missing streams until ctx is done.
func (w *watch) discoverNodes(ctx context.Context) {
	tick := time.NewTicker(discoverInterval)
	defer tick.Stop()
	for first := true; ; first = false {
		if err := w.openStreams(ctx, first); err != nil && (first || isPermanent(err)) {
			w.cancel(err)
			return
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// openStreams opens a stream to each connected node that has none.
func (w *watch) openStreams(ctx context.Context, first bool) error {
	nodes, err := w.listNodes(ctx)
	if err != nil {
		return err
	}
	var due []*operatorv1.Node
	for _, n := range nodes {
		if n.GetConnected() && w.claimNode(n.GetName(), first) {
			due = append(due, n)
		} else if !n.GetConnected() {
			w.reportDown(ctx, n.GetName(), nodeError(n, errs.New(codes.Unavailable, ReasonDisconnected, "")))
		}
	}
	if len(due) == 0 {
		return nil
	}
	conns, err := w.dial(ctx, names(due))
	for i, n := range due {
		if err != nil {
			w.markClosed(n.GetName())
			continue
		}
		w.wg.Go(func() {
			defer conns[i].Close()
			err := w.recvResponses(ctx, n.GetName(), conns[i])
			w.markClosed(n.GetName())
			if isPermanent(err) {
				w.cancel(err)
				return
			}
			w.reportDown(ctx, n.GetName(), err)
		})
	}
	return err
}

// isPermanent reports whether err is caused by the request, so that retrying cannot
// help.
func isPermanent(err error) bool {
	switch errs.Code(err) {
	case codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented:
		return true
	}
	return false
}

// claimNode reports whether a stream to the node should be opened now and, if so,
// marks it open.
func (w *watch) claimNode(name string, first bool) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := w.nodes[name]
	if n == nil {
		// Report a late joiner like a node that has reconnected.
		n = newNodeState()
		n.down = !first
		w.nodes[name] = n
	}
	if n.open || time.Now().Before(n.retryAt) {
		return false
	}
	n.open = true
	return true
}

// markClosed records that the node's stream has ended and schedules a retry.
func (w *watch) markClosed(name string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := w.nodes[name]
	n.open, n.retryAt = false, time.Now().Add(n.backoff.Next())
}

// reportDown emits an error event once per outage.
func (w *watch) reportDown(ctx context.Context, name string, err error) {
	w.mu.Lock()
	n := w.nodes[name]
	if n == nil {
		n = newNodeState()
		w.nodes[name] = n
	}
	known := n.down || n.open
	n.down = n.down || !n.open
	w.mu.Unlock()
	if !known {
		w.emit(ctx, Event{Node: name, Err: err})
	}
}

// markUp records that the node has responded and reports whether it was down.
func (w *watch) markUp(name string) (wasDown bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := w.nodes[name]
	wasDown, n.down = n.down, false
	n.backoff.Reset()
	return wasDown
}

func (w *watch) emit(ctx context.Context, e Event) {
	select {
	case w.events <- e:
	case <-ctx.Done():
	}
}

// recvResponses emits the node's responses until its stream fails.
func (w *watch) recvResponses(ctx context.Context, name string, conn *grpc.ClientConn) error {
	stream, err := newClient(conn).Watch(ctx, w.req)
	if err != nil {
		return err
	}
	for first := true; ; first = false {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		w.emit(ctx, Event{Node: name, Response: resp, Joined: first && w.markUp(name)})
	}
}
