//go:build linux

package engine

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// Forwarding limits. A batch fits in one log entry.
const (
	forwardCommands = 256
	forwardBytes    = 256 << 10
	// A second RPC in flight makes the batches smaller and lowers the throughput.
	forwardInFlight = 1
	// forwardQueue matches the leader's queue. Further writes fail with BACKPRESSURE.
	forwardQueue = 4096
)

// A forwarder sends a follower's writes to the leader. It never waits for more, so a
// lone write sees no delay while concurrent writes share an RPC.
type forwarder struct {
	e       *Engine
	wg      sync.WaitGroup
	refused atomic.Uint64

	mu      sync.Mutex
	queue   []*forwardedWrite // guarded by mu; oldest first
	senders int               // guarded by mu
	closed  bool              // guarded by mu
}

// A forwardedWrite is one attempt to commit a command.
type forwardedWrite struct {
	cmd   *commandv1.Command
	size  int
	batch *forwardBatch // guarded by forwarder.mu; nil while queued

	done   chan struct{}
	result *commandv1.Result
	err    error
}

// A forwardBatch is an RPC in flight. It is canceled when its last caller gives up.
type forwardBatch struct {
	writes  []*forwardedWrite
	callers int // guarded by forwarder.mu
	cancel  context.CancelFunc
}

// close waits for the senders. The engine's context must already be canceled.
func (f *forwarder) close() {
	f.mu.Lock()
	f.closed = true
	f.mu.Unlock()
	f.wg.Wait()
}

// Refused returns the number of writes rejected because too many waited to be sent to the leader.
func (e *Engine) Refused() uint64 { return e.forwarder.refused.Load() }

// propose commits cmd through the leader. ctx must end when the leader changes.
func (f *forwarder) propose(ctx context.Context, cmd *commandv1.Command) (*commandv1.Result, error) {
	w := &forwardedWrite{cmd: cmd, size: proto.Size(cmd), done: make(chan struct{})}
	if err := f.enqueue(w); err != nil {
		return nil, err
	}
	select {
	case <-w.done:
	case <-ctx.Done():
		f.abandon(w)
		return nil, ctx.Err()
	}
	if w.err != nil && len(w.batch.writes) > 1 && !retriableWrite(w.err) {
		// The leader may have rejected the batch because of another caller's command.
		results, err := f.send(ctx, []*forwardedWrite{w})
		if err != nil {
			return nil, err
		}
		return results[0], nil
	}
	return w.result, w.err
}

func (f *forwarder) enqueue(w *forwardedWrite) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case f.closed:
		return replica.ErrClosed
	case len(f.queue) == forwardQueue:
		f.refused.Add(1)
		return replica.ErrBusy
	}
	f.queue = append(f.queue, w)
	if f.senders < forwardInFlight {
		f.senders++
		panics.Go(f.e.ctx, &f.wg, func(context.Context) { f.sendLoop() })
	}
	return nil
}

func (f *forwarder) abandon(w *forwardedWrite) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if w.batch == nil {
		f.queue = slices.DeleteFunc(f.queue, func(other *forwardedWrite) bool { return other == w })
		return
	}
	w.batch.callers--
	if w.batch.callers == 0 {
		w.batch.cancel()
	}
}

// sendLoop sends batches until the queue is empty.
func (f *forwarder) sendLoop() {
	for ctx, batch := f.dequeue(); batch != nil; ctx, batch = f.dequeue() {
		results, err := f.send(ctx, batch.writes)
		batch.cancel()
		for i, w := range batch.writes {
			w.err = err
			if err == nil {
				w.result = results[i]
			}
			close(w.done)
		}
	}
}

// dequeue returns the next batch and its context. If there is none, it retires the
// calling sender.
func (f *forwarder) dequeue() (context.Context, *forwardBatch) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.queue) == 0 {
		f.senders--
		return nil, nil
	}
	ctx, cancel := context.WithCancel(f.e.ctx)
	batch, size := &forwardBatch{cancel: cancel}, 0
	for i, w := range f.queue {
		size += w.size
		// A batch holds at least one write, however large.
		if i == forwardCommands || (i > 0 && size > forwardBytes) {
			break
		}
		w.batch = batch
		batch.writes = append(batch.writes, w)
	}
	batch.callers = len(batch.writes)
	f.queue = slices.Delete(f.queue, 0, len(batch.writes))
	return ctx, batch
}

// send makes one RPC to the current leader.
func (f *forwarder) send(ctx context.Context, writes []*forwardedWrite) (_ []*commandv1.Result, err error) {
	defer panics.RecoverTo(&err)
	req := &peerv1.ProposeRequest{Commands: make([]*commandv1.Command, len(writes))}
	for i, w := range writes {
		req.Commands[i] = w.cmd
	}
	leader, err := f.e.leaderClient()
	if err != nil {
		return nil, err
	}
	resp, err := leader.Propose(ctx, req)
	if err != nil {
		return nil, err
	}
	if n := len(resp.GetResults()); n != len(writes) {
		return nil, fmt.Errorf("%w: leader returned %d results for %d commands", replica.ErrUnknownOutcome, n, len(writes))
	}
	f.e.NoteCommit(resp.GetCommitted())
	return resp.GetResults(), nil
}

// Committed returns the last entry that this server has applied, for responses to
// followers.
func (e *Engine) Committed() *peerv1.LogPosition {
	p := e.cfg.Replica.Applied()
	return &peerv1.LogPosition{Index: p.Index, Term: p.Term}
}

// WatchCommits calls send with [Engine.Committed] whenever an intercept has changed while this server leads,
// until ctx is done. A user waits for several such changes in a row, and Raft tells a follower of each only
// with its next message.
func (e *Engine) WatchCommits(ctx context.Context, send func(*peerv1.LogPosition)) {
	cursor := e.WatchFrom(e.Root())
	for {
		select {
		case <-cursor.WaitFor("", func(_ *fsm.Root, event fsm.Event) bool { return event.Table == fsm.TableIntercepts }):
		case <-ctx.Done():
			return
		}
		// The cursor wakes just before the replica records the entry's position.
		if e.cfg.Replica.WaitRevision(ctx, cursor.Next().Root.Revision()) == nil && e.cfg.Replica.IsLeader() {
			send(e.Committed())
		}
	}
}

// NoteCommit lets this server apply its log up to p, the result of [Engine.Committed] on another server.
func (e *Engine) NoteCommit(p *peerv1.LogPosition) {
	e.cfg.Replica.NoteCommit(replica.Position{Index: p.GetIndex(), Term: p.GetTerm()})
}
