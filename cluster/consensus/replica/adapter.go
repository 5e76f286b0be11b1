//go:build linux

package replica

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// adapter implements raft.FSM on top of the state machine.
type adapter struct {
	machine *fsm.Machine
	applied *waitList
	// fatal terminates the server. A replica that cannot apply a committed entry must
	// stop serving.
	fatal func(error)
	// tracked identifies the commands that a restored snapshot supersedes. It is nil
	// in offline tools.
	tracked *trackedLog
	// restored is called after Raft has restored a snapshot. It may be nil.
	restored func()

	// storing is held from a snapshot's Persist to its Release, and during a restore. It is
	// taken before mu.
	storing sync.Mutex
	// restores counts the restores. Writers hold storing and mu.
	restores uint64

	// mu serializes Raft's calls with swap and applyThrough.
	mu sync.Mutex
	// failed blocks further entries and snapshots, because the state is missing an
	// entry. Guarded by mu.
	failed bool
	// last is the entry that produced the state, or nil if a snapshot did. Writers
	// hold mu.
	last atomic.Pointer[Position]
}

var (
	errFailed     = errors.New("this replica could not apply an earlier entry")
	errSuperseded = errors.New("a newer snapshot was restored meanwhile")
)

// Apply implements raft.FSM. It skips entries that the state already contains,
// because of a swap or a commit notice.
func (a *adapter) Apply(l *raft.Log) any {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.applyLocked(l)
}

func (a *adapter) applyLocked(l *raft.Log) any {
	if a.failed || l.Index <= a.machine.Root().Position().Index {
		return nil
	}
	entry := new(commandv1.Entry)
	if err := proto.Unmarshal(l.Data, entry); err != nil {
		return a.fail(fmt.Errorf("decode log entry %d of term %d: %w", l.Index, l.Term, err))
	}
	results, err := a.machine.Apply(fsm.Position{Index: l.Index, Term: l.Term}, entry)
	if err != nil {
		return a.fail(fmt.Errorf("apply log entry %d of term %d: %w", l.Index, l.Term, err))
	}
	a.last.Store(&Position{Index: l.Index, Term: l.Term})
	a.publish(l.Index)
	return results
}

// publish wakes the waiters for the new state. a.mu must be held.
func (a *adapter) publish(index uint64) {
	a.applied.advance(a.machine.Root().Revision(), index)
}

func (a *adapter) fail(err error) any {
	a.failed = true
	a.fatal(err)
	return nil
}

// Snapshot captures the immutable root in constant time.
func (a *adapter) Snapshot() (raft.FSMSnapshot, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.failed {
		return nil, errFailed
	}
	return &snapshot{adapter: a, state: a.machine.Snapshot(), restores: a.restores}, nil
}

// Restore replaces the state with a snapshot's. On failure the old state stays
// and Raft reports the error.
func (a *adapter) Restore(r io.ReadCloser) error {
	defer r.Close()
	a.storing.Lock()
	defer a.storing.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	if err := a.machine.Restore(r); err != nil {
		return fmt.Errorf("restore snapshot: %w", err)
	}
	a.restores++
	a.failed = false
	a.last.Store(nil)
	a.publish(a.machine.Root().Position().Index)
	if a.tracked != nil {
		// Raft stores nothing during a restore. Commands stored earlier are either in
		// the snapshot or discarded, so readers must not wait for them.
		a.applied.skipTo(a.tracked.reset())
	}
	if a.restored != nil {
		a.restored()
	}
	return nil
}

// swap pauses applying and replaces the state with another server's. fetch must
// return a snapshot at least as new as the state it is given.
func (a *adapter) swap(fetch func(have *fsm.Root) (io.ReadCloser, error)) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	have := a.machine.Root()
	r, err := fetch(have)
	if err != nil {
		return err
	}
	defer r.Close()
	// Decode into a scratch machine first, so that an older state cannot replace a
	// newer one.
	fresh := fsm.New(fsm.Options{RingSize: 1})
	if err := fresh.Restore(r); err != nil {
		return fmt.Errorf("decode remote state: %w", err)
	}
	if got := fresh.Root().Position(); got.Index < have.Position().Index {
		return fmt.Errorf("remote state at index %d is behind local index %d", got.Index, have.Position().Index)
	}
	pr, pw := io.Pipe()
	written := make(chan error, 1)
	go func() {
		_, err := fresh.Snapshot().WriteTo(pw)
		written <- err
		pw.CloseWithError(err)
	}()
	err = a.machine.Restore(pr)
	pr.CloseWithError(err)
	if werr := <-written; err == nil && werr != nil {
		err = werr
	}
	if err != nil {
		return fmt.Errorf("install remote state: %w", err)
	}
	a.failed = false
	a.last.Store(nil)
	a.publish(a.machine.Root().Position().Index)
	return nil
}

// A snapshot is a captured state that Raft is about to store.
//
// Raft treats the snapshot that it stored or restored last as its latest, regardless of index.
// If an older snapshot ended after a restore, a leader could not replicate past the restored index,
// and a follower would vote as if it had never received it. So a snapshot ends first, or fails.
type snapshot struct {
	adapter *adapter
	state   *fsm.Snapshot
	// restores is the adapter's count at the capture.
	restores uint64
	// locked reports that the snapshot holds adapter.storing.
	locked bool
}

// Persist streams the snapshot into the sink.
func (s *snapshot) Persist(sink raft.SnapshotSink) error {
	// The capture cannot take this lock: Raft then waits for its main loop, which a restore blocks.
	s.adapter.storing.Lock()
	s.locked = true
	if s.restores != s.adapter.restores {
		return errSuperseded
	}
	if _, err := s.state.WriteTo(sink); err != nil {
		// The write error is the one worth reporting.
		_ = sink.Cancel()
		return fmt.Errorf("write snapshot %s: %w", sink.ID(), err)
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot. Raft calls it once it has recorded the snapshot as its latest.
func (s *snapshot) Release() {
	if s.locked {
		s.adapter.storing.Unlock()
	}
}
