//go:build linux

package engine

import (
	"context"
	"errors"
	"sync"
	"time"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

const (
	touchInterval = 50 * time.Millisecond
	// touchBatch limits the keepalives per RPC.
	touchBatch = 4096
	// touchTimeout bounds one attempt to deliver a batch.
	touchTimeout = 2 * time.Second
)

// A touchBatcher forwards keepalives to the leader every touchInterval. Callers
// block while there is no leader, because early Telepresence versions shut down on
// an error.
type touchBatcher struct {
	e      *Engine
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	pending map[string]*touchWait
	wake    chan struct{}
	closed  bool
}

type touchWait struct {
	activity int64
	done     chan struct{}
	err      error
}

func newTouchBatcher(e *Engine) *touchBatcher {
	ctx, cancel := context.WithCancel(context.Background())
	b := &touchBatcher{e: e, cancel: cancel, pending: make(map[string]*touchWait), wake: make(chan struct{}, 1)}
	panics.Go(ctx, &b.wg, b.run)
	return b
}

func (b *touchBatcher) close() {
	b.cancel()
	b.wg.Wait()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = true
	for id, w := range b.pending {
		w.err = errStopping()
		close(w.done)
		delete(b.pending, id)
	}
}

// ErrUnknownSession means that a session has ended or that the leader does not
// track it yet.
var ErrUnknownSession = errors.New("the leader does not know the session")

// Touch delivers a keepalive and waits for the leader's acknowledgment. A zero
// lastActivity means now. It returns [ErrUnknownSession] if the leader does not
// know the session.
func (e *Engine) Touch(ctx context.Context, session string, lastActivity time.Time) error {
	var at int64
	if !lastActivity.IsZero() {
		at = lastActivity.UnixNano()
	}
	b := e.touch
	b.mu.Lock()
	if b.closed {
		b.mu.Unlock()
		return errStopping()
	}
	w := b.pending[session]
	if w == nil {
		w = &touchWait{done: make(chan struct{})}
		b.pending[session] = w
	}
	w.activity = max(w.activity, at)
	b.mu.Unlock()
	select {
	case b.wake <- struct{}{}:
	default:
	}
	select {
	case <-w.done:
		return w.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (b *touchBatcher) run(ctx context.Context) {
	for {
		select {
		case <-b.wake:
		case <-ctx.Done():
			return
		}
		if retry.Sleep(ctx, touchInterval) != nil {
			return
		}
		batch := b.dequeue()
		// Retry until there is a leader: the callers must not see an election as an error.
		for done := len(batch) == 0; !done; {
			done = b.flush(ctx, batch)
		}
	}
}

func (b *touchBatcher) dequeue() map[string]*touchWait {
	b.mu.Lock()
	defer b.mu.Unlock()
	batch := make(map[string]*touchWait, min(len(b.pending), touchBatch))
	for id, w := range b.pending {
		if len(batch) == touchBatch {
			break
		}
		batch[id] = w
		delete(b.pending, id)
	}
	if len(b.pending) > 0 {
		// Some sessions did not fit into this batch.
		select {
		case b.wake <- struct{}{}:
		default:
		}
	}
	return batch
}

// flush makes one attempt to deliver batch, and reports whether its callers have been answered.
func (b *touchBatcher) flush(ctx context.Context, batch map[string]*touchWait) (done bool) {
	unknown, err := b.send(ctx, batch)
	if err != nil && retriableTouch(err) {
		if ctx.Err() == nil {
			return false
		}
		err = errStopping()
	}
	for _, id := range unknown {
		if w := batch[id]; w != nil {
			w.err = ErrUnknownSession
		}
	}
	for _, w := range batch {
		if err != nil {
			w.err = err
		}
		close(w.done)
	}
	return true
}

// send delivers batch to the leader and returns the unknown sessions.
func (b *touchBatcher) send(ctx context.Context, batch map[string]*touchWait) (unknown []string, err error) {
	defer panics.RecoverTo(&err)
	ctx, cancel := context.WithTimeout(ctx, touchTimeout)
	defer cancel()
	req := &peerv1.TouchRequest{Touches: make([]*peerv1.Touch, 0, len(batch))}
	for id, w := range batch {
		req.Touches = append(req.Touches, &peerv1.Touch{SessionId: id, LastActivity: w.activity})
	}
	return callLeader(ctx, b.e,
		func(ctx context.Context) ([]string, error) { return b.e.TouchLocal(ctx, req.GetTouches()) },
		func(ctx context.Context, c peersvc.PeerClient) ([]string, error) {
			resp, err := c.Touch(ctx, req)
			return resp.GetUnknown(), err
		},
		retriableTouch)
}

// retriableTouch is false only for a bug. Retrying that batch would hold up all later ones.
func retriableTouch(err error) bool { return errs.Reason(err) != errs.ReasonBug }

func activityTime(unixNano int64) time.Time {
	if unixNano == 0 {
		return time.Time{}
	}
	return time.Unix(0, unixNano)
}

// TouchLocal records keepalives and returns the unknown sessions. It
// fails unless this server is the leader.
func (e *Engine) TouchLocal(ctx context.Context, touches []*peerv1.Touch) (unknown []string, err error) {
	t := e.currentToucher()
	if t == nil {
		return nil, transportError(replica.ErrNotLeader)
	}
	for _, x := range touches {
		if !t.Touch(x.GetSessionId(), activityTime(x.GetLastActivity())) {
			unknown = append(unknown, x.GetSessionId())
		}
	}
	// Without a quorum's confirmation, a deposed leader could acknowledge a keepalive and lose it.
	// Leaders elected later give every session a full timeout.
	_, err = e.ReadRevisionLocal(ctx)
	return unknown, err
}
