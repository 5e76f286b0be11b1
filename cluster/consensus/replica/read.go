//go:build linux

package replica

import (
	"context"
	"fmt"
	"sync"
)

// ReadRevision returns a revision such that a read at or past it is
// linearizable: leadership was confirmed by a quorum after the call began, and
// the leader has applied an entry of its own term. Only the leader can answer;
// others return ErrNotLeader.
func (r *Replica) ReadRevision(ctx context.Context) (uint64, error) {
	term := r.term.Load()
	if term == 0 {
		return 0, ErrNotLeader
	}
	index := r.raft.CommitIndex()
	last := r.tracked.lastCommand(term)
	if err := r.verifier.verify(ctx, term); err != nil {
		return 0, err
	}
	// Check Raft's term too, because notifications lag. If it is unchanged, this
	// replica has led since the barrier, so index and last are valid.
	if r.term.Load() != term || r.raft.CurrentTerm() != term {
		return 0, ErrNotLeader
	}
	// The barrier covered earlier terms. In this term, only commands reach the state
	// machine.
	if err := r.adapter.applied.waitIndex(ctx, min(index, last)); err != nil {
		return 0, err
	}
	return r.cfg.Machine.Root().Revision(), nil
}

// A verifier coalesces quorum rounds. Callers that arrive during a round share the
// next one.
type verifier struct {
	confirm func(ctx context.Context, term uint64) error

	mu      sync.Mutex
	running bool
	next    *round
	wg      sync.WaitGroup
	closed  bool
	ctx     context.Context // canceled by close
	cancel  context.CancelFunc
}

// A round confirms its callers' highest term. Callers with a lower one detect the
// change themselves afterward.
type round struct {
	term uint64
	done chan struct{}
	err  error
}

func newVerifier(confirm func(ctx context.Context, term uint64) error) *verifier {
	v := &verifier{confirm: confirm}
	v.ctx, v.cancel = context.WithCancel(context.Background())
	return v
}

func (v *verifier) close() {
	v.mu.Lock()
	v.closed = true
	v.mu.Unlock()
	v.cancel()
	v.wg.Wait()
}

func (v *verifier) verify(ctx context.Context, term uint64) error {
	v.mu.Lock()
	if v.closed {
		v.mu.Unlock()
		return ErrClosed
	}
	if v.next == nil {
		v.next = &round{done: make(chan struct{})}
	}
	next := v.next
	next.term = max(next.term, term)
	if !v.running {
		v.running = true
		v.wg.Add(1)
		go v.run()
	}
	v.mu.Unlock()
	select {
	case <-next.done:
		return next.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (v *verifier) run() {
	defer v.wg.Done()
	for {
		v.mu.Lock()
		cur := v.next
		v.next = nil
		if cur == nil {
			v.running = false
			v.mu.Unlock()
			return
		}
		v.mu.Unlock()
		if err := v.confirm(v.ctx, cur.term); err != nil {
			cur.err = fmt.Errorf("%w: %w", ErrNotLeader, err)
		}
		close(cur.done)
	}
}
