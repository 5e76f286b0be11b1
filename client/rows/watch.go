package rows

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/rows/rowfilter"
	"trivet/internal/rows/rowproto"
	"trivet/internal/timing/retry"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

const (
	// discoverInterval is how often a watch lists the nodes.
	discoverInterval = 2 * time.Second
	// checkTimeout is how long a slow node may delay the rows of the others. It joins later.
	checkTimeout = 20 * time.Second
	// maxQuietLag is how far the receiver may be behind when a watch ends, without a report of the lost rows.
	maxQuietLag = time.Second
	// Backoff bounds for a node that is connected but whose stream fails.
	minRetryDelay, maxRetryDelay = 250 * time.Millisecond, 30 * time.Second
)

// A WatchRequest selects live rows.
type WatchRequest struct {
	// Module names a module or one of its tables.
	Module string
	// Columns lists the columns to return. Empty selects all of them.
	Columns []string
	// Conditions must all hold. The nodes evaluate them.
	Conditions []Condition
	// Params sets parameters of a built-in module. With any, the module runs for this watch even if it is deployed.
	Params map[string]string
	// Duration, if known, is how long the caller will watch. The watch fails at once if it may not last that long.
	Duration time.Duration
}

// An Event is a response or an error from one node.
type Event struct {
	Node string
	// Block holds new rows, if any, and belongs to the receiver. Its columns are the columns
	// of the module version that the node runs.
	Block Block
	// State is set in a node's first event and when the module's state changes.
	State *rowv1.ModuleState
	// Missed counts the rows, matching or not, that the node skipped because the
	// receiver was too slow. It is an increment.
	Missed uint64
	// Gap, if not empty, says which of the selected rows have begun to be missing, and why.
	Gap string
	// Joined marks the first response from a node that reconnected or joined after the
	// watch began.
	Joined bool
	// Err reports that the node became unavailable. The watch resumes when it returns.
	Err error
	// Question is set, without a Node, if the watch runs the module itself: in the first event, and whenever
	// its nodes or Omission change. Omission says why the module cannot run for some pod.
	Question *modulev1.Question
	Omission string
	// Ready marks the event with which the module runs on all nodes that the watch began with. It is set at most once.
	// Of a question that began without nodes, one node suffices.
	Ready bool
}

// Watch streams a module's rows from all nodes until ctx is done, handle returns an
// error, or the request fails permanently. Calls to handle are serialized. If
// handle is too slow, nodes drop rows and report how many. If it is still behind when the
// watch ends, a last event has an [Event.Gap].
//
// If Conditions require a namespace, a workload or a pod that no deployment records, Watch asks a question: a
// built-in module then runs for those pods until Watch returns, or fails at the cluster's time limit. To cause
// events and miss none, wait for [Event.Ready].
//
// It fails with NotFound for an unknown module and with InvalidArgument for an
// unknown column.
func (r *Reader) Watch(ctx context.Context, req WatchRequest, handle func(Event) error) error {
	w := &watch{Reader: r, req: req, events: make(chan Event), nodes: make(map[string]*nodeState), awaited: make(map[string]bool)}
	var err error
	w.question, err = r.ask(ctx, req)
	if err == nil && w.question == nil {
		w.module, err = r.checkDeployed(ctx, req)
	}
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	if w.question != nil {
		defer w.question.end(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	w.cancel = cancel
	defer w.wg.Wait()
	defer cancel(nil)
	if w.question != nil {
		w.wg.Go(func() { w.cancel(w.question.renew(ctx)) })
	}
	w.wg.Go(func() { w.discoverNodes(ctx) })
	return w.deliver(ctx, handle)
}

// deliver passes the events to handle until it fails or ctx is done.
func (w *watch) deliver(ctx context.Context, handle func(Event) error) error {
	for {
		select {
		case e := <-w.events:
			e.Ready = e.State.GetRunning() && w.markRunning(e.Node)
			if err := handle(e); err != nil {
				return err
			}
		case <-ctx.Done():
			w.wg.Wait()
			for _, node := range w.unfinished {
				gap := "the last rows from node " + node + " are missing: they came faster than they could be read"
				if err := handle(Event{Node: node, Gap: gap}); err != nil {
					return err
				}
			}
			return context.Cause(ctx)
		}
	}
}

// checkDeployed validates a request for a deployed module, and returns the module if the caller may list it.
func (r *Reader) checkDeployed(ctx context.Context, req WatchRequest) (*modulev1.Module, error) {
	modules, err := r.listModules(ctx)
	module := modules[rowset.ModuleOf(req.Module)]
	switch {
	case err != nil:
		return nil, err
	case modules != nil && module == nil:
		return nil, moduleNotFound(req.Module, modules)
	}
	return module, r.checkWatch(ctx, req, modules)
}

// checkWatch validates a request against the tables of all nodes. No single node can,
// because the other nodes may run different versions.
func (r *Reader) checkWatch(ctx context.Context, req WatchRequest, modules map[string]*modulev1.Module) error {
	moduleExists := modules[rowset.ModuleOf(req.Module)] != nil
	filtered := len(req.Columns)+len(req.Conditions) > 0
	nodes, failures, err := collect(ctx, r, req.Conditions, func(ctx context.Context, n *node) (map[string]table, error) {
		if !n.connected.Load() {
			return nil, errDisconnected
		}
		ctx, cancel := context.WithTimeout(ctx, checkTimeout)
		defer cancel()
		return n.describe(ctx)
	})
	var columns Columns
	for _, tables := range nodes {
		columns = columns.Merge(tables[req.Module].columns)
	}
	others := listTables(maps.Values(nodes), rowset.ModuleOf(req.Module))
	switch {
	case len(others) > 0 && !slices.Contains(others, req.Module):
		return tableNotFound(req.Module, others)
	case moduleExists && !filtered:
		return nil // the watch waits for the nodes
	case err != nil:
		return err
	case len(nodes) == 0:
		return noAnswer(failures)
	case len(columns) > 0:
		return rowfilter.New(req.Conditions, req.Columns).Check(columns)
	case moduleExists:
		return errs.Errorf(codes.Unavailable, "module %s has not started on any reachable node, so its columns are unknown", req.Module).
			WithHint("deploy it with --wait, or watch it without filters")
	}
	return moduleNotFound(req.Module, modules)
}

type watch struct {
	*Reader
	req      WatchRequest
	module   *modulev1.Module // as of the start; nil if unknown
	question *question        // nil if the module is deployed
	events   chan Event
	cancel   context.CancelCauseFunc
	wg       sync.WaitGroup

	mu    sync.Mutex
	nodes map[string]*nodeState // guarded by mu
	// awaited has the nodes that [Event.Ready] still waits for. isReady is set once it has been sent.
	awaited map[string]bool // guarded by mu
	isReady bool            // guarded by mu
	// unfinished has the nodes whose rows were still waiting for the receiver when the watch ended.
	unfinished []string // guarded by mu
}

// nodeState tracks the stream to one node.
type nodeState struct {
	open    bool // a stream is open or being opened
	active  bool // the module has run on the node during the watch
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
		var changed <-chan struct{}
		if w.question != nil {
			changed = w.question.changed.Next()
			w.question.report(func(e Event) { w.emit(ctx, e) })
		}
		if err := w.openStreams(ctx, first); err != nil && (first || isPermanent(err)) {
			w.cancel(err)
			return
		}
		select {
		case <-tick.C:
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// openStreams opens a stream to each connected node that has none.
func (w *watch) openStreams(ctx context.Context, first bool) error {
	nodes, err := w.listNodes(ctx, w.req.Conditions)
	if w.question != nil {
		nodes, err = w.question.selectNodes(nodes, err)
	}
	if err != nil {
		return err
	}
	var due []*operatorv1.Node
	for _, n := range nodes {
		mayAnswer := n.GetConnected() || n.GetConnectionUnknown()
		if mayAnswer && w.claimNode(n.GetName(), first) {
			due = append(due, n)
		} else if !mayAnswer {
			w.reportDown(ctx, n.GetName(), errDisconnected)
		}
	}
	if len(due) == 0 {
		return nil
	}
	dialed, err := w.dial(ctx, due)
	for i, n := range due {
		if err != nil {
			w.markClosed(n.GetName())
			continue
		}
		w.wg.Go(func() {
			defer dialed[i].conn.Close()
			err := w.recvResponses(ctx, dialed[i])
			w.markClosed(n.GetName())
			switch reason := errs.Reason(err); {
			case reason == rowproto.ReasonQuestionEnded: // its renewal fails with the cause
			case reason == rowproto.ReasonQuestionFailed:
				w.cancel(errs.New(codes.FailedPrecondition, reason, "node %s: %w", n.GetName(), err).WithHint("%s", errs.From(err).Hint))
			case isPermanent(err):
				w.cancel(err)
			default:
				w.reportDown(ctx, n.GetName(), err)
			}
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
		if first && !excludes(w.module, name) {
			w.awaited[name] = true
		}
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
	// A node that the module avoids has no rows to miss, and an open stream reports its own failure.
	irrelevant := !n.active && excludes(w.module, name)
	known := n.down || n.open || irrelevant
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

// emitResponse is like emit, and keeps in behindSince the time since which each of the node's responses has had to wait.
func (w *watch) emitResponse(ctx context.Context, e Event, behindSince *time.Time) error {
	select {
	case w.events <- e:
		*behindSince = time.Time{}
		return nil
	default:
		*behindSince = cmp.Or(*behindSince, time.Now())
	}
	select {
	case w.events <- e:
		return nil
	case <-ctx.Done():
	}
	if time.Since(*behindSince) > maxQuietLag {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.unfinished = append(w.unfinished, e.Node)
	}
	return context.Cause(ctx)
}

// markRunning reports whether the watch becomes ready now that the module runs on the node.
func (w *watch) markRunning(name string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.awaited, name)
	becomesReady := !w.isReady && len(w.awaited) == 0
	w.isReady = w.isReady || becomesReady
	return becomesReady
}

// markActive records that the module runs on the node.
func (w *watch) markActive(name string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.nodes[name].active = true
}

// recvResponses emits the node's responses until its stream fails.
func (w *watch) recvResponses(ctx context.Context, n *node) error {
	stream, err := n.api.Watch(ctx, &rowv1.WatchRequest{
		Module: w.req.Module, Columns: w.req.Columns, Conditions: rowproto.EncodeConditions(w.req.Conditions),
		AllowMissing: true, Question: w.question.id(),
	}, grpc.MaxCallRecvMsgSize(maxMessage))
	if err != nil {
		return err
	}
	var behindSince time.Time
	for first := true; ; first = false {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		block, err := rowproto.DecodeBlock(resp.GetBlock())
		if err != nil {
			return malformed(err)
		}
		joined := first && w.markUp(n.name)
		if resp.GetState().GetRunning() {
			w.markActive(n.name)
		} else if first && len(w.Nodes) == 0 && excludes(w.module, n.name) {
			continue // the module is not expected to run here
		}
		err = w.emitResponse(ctx, Event{
			Node: n.name, Block: block, State: resp.GetState(), Joined: joined,
			Missed: resp.GetMissed(), Gap: describeGaps(resp.GetGaps(), "node "+n.name),
		}, &behindSince)
		if err != nil {
			return err
		}
	}
}
