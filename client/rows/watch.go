package rows

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	rowv1 "trivet/proto/trivet/row/v1"
)

const (
	// lookEvery is the time between two looks at which nodes there are.
	lookEvery = 2 * time.Second
	// againMax is the longest wait before a node that is connected, and does not answer, is
	// asked again.
	againMax = 30 * time.Second
)

// Event is something new from one node.
type Event struct {
	Node string
	// Response are rows, or what there is to say about them.
	Response *rowv1.WatchResponse
	// Joined is set in the first news after the node was gone, or if it came later than the
	// others.
	Joined bool
	// Err says why there is no news any more. The node is watched again when it is back.
	Err error
}

// Watch tells the rows of a module on all nodes as they come, until ctx ends, tell returns
// an error, or nobody would ever answer. tell is called by one goroutine; while it has not
// returned nodes wait, and tell later what was missed.
func (r *Reader) Watch(ctx context.Context, req *rowv1.WatchRequest, tell func(Event) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	w := &watch{Reader: r, req: req, events: make(chan Event), end: cancel, nodes: make(map[string]*watched)}
	defer w.wg.Wait()
	defer cancel(nil)
	w.wg.Go(func() { w.look(ctx) })
	for {
		select {
		case e := <-w.events:
			if err := tell(e); err != nil {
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
	end    context.CancelCauseFunc
	wg     sync.WaitGroup

	mu    sync.Mutex
	nodes map[string]*watched // guarded by mu
}

// watched is a node.
type watched struct {
	open bool // there is a stream, or will be
	gone bool // that was told
	wait time.Duration
	next time.Time // when it may be asked again
}

// look finds nodes and has them followed, until ctx ends.
func (w *watch) look(ctx context.Context) {
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	for first := true; ; first = false {
		if err := w.begin(ctx, first); err != nil && (first || final(err)) {
			w.end(err)
			return
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// begin follows the nodes that are there and are not followed.
func (w *watch) begin(ctx context.Context, first bool) error {
	nodes, err := w.list(ctx)
	if err != nil {
		return err
	}
	var due []*operatorv1.Node
	for _, n := range nodes {
		if n.GetConnected() && w.due(n.GetName(), first) {
			due = append(due, n)
		} else if !n.GetConnected() {
			w.lose(ctx, n.GetName(), explain(n, errs.New(codes.Unavailable, ReasonDisconnected, "")))
		}
	}
	if len(due) == 0 {
		return nil
	}
	conns, err := w.dial(ctx, names(due))
	for i, n := range due {
		if err != nil {
			w.closed(n.GetName())
			continue
		}
		w.wg.Go(func() {
			defer conns[i].Close()
			err := w.follow(ctx, n.GetName(), conns[i])
			w.closed(n.GetName())
			if final(err) {
				w.end(err)
				return
			}
			w.lose(ctx, n.GetName(), err)
		})
	}
	return err
}

// final says whether an error is about what was asked for, and not about the node.
func final(err error) bool {
	switch errs.Code(err) {
	case codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented:
		return true
	}
	return false
}

// due says whether a node is to be followed now, and notes that it is.
func (w *watch) due(name string, first bool) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := w.nodes[name]
	if n == nil {
		// One that comes later is told like one that was gone.
		n = &watched{gone: !first}
		w.nodes[name] = n
	}
	if n.open || time.Now().Before(n.next) {
		return false
	}
	n.open = true
	return true
}

// closed notes that a node is not followed any more.
func (w *watch) closed(name string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := w.nodes[name]
	n.open, n.next = false, time.Now().Add(n.wait)
	n.wait = min(max(2*n.wait, lookEvery), againMax)
}

// lose tells that a node is gone, once.
func (w *watch) lose(ctx context.Context, name string, err error) {
	w.mu.Lock()
	n := w.nodes[name]
	if n == nil {
		n = new(watched)
		w.nodes[name] = n
	}
	known := n.gone || n.open
	n.gone = n.gone || !n.open
	w.mu.Unlock()
	if !known {
		w.tell(ctx, Event{Node: name, Err: err})
	}
}

// found notes that a node answers, and says whether it was gone.
func (w *watch) found(name string) (back bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := w.nodes[name]
	back, n.gone, n.wait = n.gone, false, 0
	return back
}

func (w *watch) tell(ctx context.Context, e Event) {
	select {
	case w.events <- e:
	case <-ctx.Done():
	}
}

// follow tells what a node sends until it does not any more.
func (w *watch) follow(ctx context.Context, name string, conn *grpc.ClientConn) error {
	stream, err := api(conn).Watch(ctx, w.req)
	if err != nil {
		return err
	}
	for first := true; ; first = false {
		news, err := stream.Recv()
		if err != nil {
			return err
		}
		w.tell(ctx, Event{Node: name, Response: news, Joined: first && w.found(name)})
	}
}
