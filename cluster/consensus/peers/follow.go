//go:build linux

package peers

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"trivet/cluster/presence"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// Target is another server.
type Target struct{ ID, Address string }

// reconnectDelay is short and constant because dial requests cannot reach a server
// while its attachments are unknown.
const reconnectDelay = 50 * time.Millisecond

// Follower keeps a stream of attachments from every other server and feeds
// them into a view. The streams also carry the leader's notices of commits.
type Follower struct {
	pool     *Pool
	view     *presence.View
	onCommit func(*peerv1.LogPosition)
	log      *slog.Logger

	mu      sync.Mutex
	streams map[string]*serverStream
	wg      sync.WaitGroup
}

// A serverStream is the goroutine that follows one server.
type serverStream struct {
	address string
	cancel  context.CancelFunc
	done    chan struct{}
}

// NewFollower returns a Follower that updates view, and calls onCommit for each notice. onCommit must not block.
func NewFollower(pool *Pool, view *presence.View, onCommit func(*peerv1.LogPosition), log *slog.Logger) *Follower {
	return &Follower{pool: pool, view: view, onCommit: onCommit, log: log, streams: make(map[string]*serverStream)}
}

// Reconcile makes the set of followed servers equal to want. Streams end with
// ctx; Wait waits for that.
func (f *Follower) Reconcile(ctx context.Context, want []Target) {
	f.mu.Lock()
	defer f.mu.Unlock()
	keep := make(map[string]bool, len(want))
	for _, t := range want {
		keep[t.ID] = true
		old := f.streams[t.ID]
		if old != nil && old.address == t.Address {
			continue
		}
		prevDone := make(chan struct{})
		if old == nil {
			close(prevDone)
		} else {
			old.cancel()
			prevDone = old.done
		}
		sctx, cancel := context.WithCancel(ctx)
		next := &serverStream{address: t.Address, cancel: cancel, done: make(chan struct{})}
		f.streams[t.ID] = next
		f.wg.Go(func() {
			defer close(next.done)
			<-prevDone // or the previous stream's final Drop could erase new data
			panics.Rerun(sctx, func(ctx context.Context) { f.run(ctx, t) })
		})
	}
	for id, s := range f.streams {
		if !keep[id] {
			// Keep the entry so that a later stream can wait for this one.
			s.cancel()
			s.address = ""
		}
	}
}

// Wait returns when all streams have ended.
func (f *Follower) Wait() { f.wg.Wait() }

// run follows t until ctx is done.
func (f *Follower) run(ctx context.Context, t Target) {
	for ctx.Err() == nil {
		err := f.stream(ctx, t)
		f.view.Drop(t.ID)
		if ctx.Err() != nil {
			return
		}
		f.log.Debug("attachment stream disconnected; retrying", "server", t.ID, "err", err)
		if retry.Sleep(ctx, reconnectDelay) != nil {
			return
		}
	}
}

// stream follows one server until the stream ends, which is always an error.
func (f *Follower) stream(ctx context.Context, t Target) (err error) {
	defer panics.RecoverTo(&err)
	client, err := f.pool.Client(t.Address)
	if err != nil {
		return err
	}
	stream, err := client.WatchAttachments(ctx, &peerv1.WatchAttachmentsRequest{})
	if err != nil {
		return err
	}
	for {
		u, err := stream.Recv()
		if err != nil {
			return err
		}
		if u.GetServerId() != t.ID {
			return fmt.Errorf("unexpected server %s at %s", u.GetServerId(), t.Address)
		}
		if u.GetCommitted() != nil {
			f.onCommit(u.GetCommitted())
			continue
		}
		atts := make([]presence.Attachment, 0, len(u.GetAttachments()))
		for _, a := range u.GetAttachments() {
			atts = append(atts, presence.Attachment{
				SessionID: a.GetSessionId(), DialStreams: int(a.GetDialStreams()),
				WatchStreams: int(a.GetWatchStreams()), EndedByPeer: a.GetEndedByPeer(), Revision: a.GetRevision(),
			})
		}
		f.view.Set(u.GetServerId(), u.GetBootId(), u.GetReset_(), atts)
	}
}
