//go:build linux

package replica

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

// adapter implements raft.FSM on top of the state machine.
type adapter struct {
	machine *fsm.Machine
	applied *waitList
	// haltChanged is called with each new value of halt, while mu is held.
	haltChanged func(*Halt)
	// tracked identifies the commands that a restored snapshot supersedes. It is nil
	// in offline tools.
	tracked *trackedLog
	// restored is called after Raft has restored a snapshot. It may be nil.
	restored func()
	// record is called with the index of each applied entry, while mu is held. It may be nil.
	record func(index uint64)
	// lastApplied returns the highest index that record has seen, in any process. It may be nil.
	lastApplied func() uint64

	// storing is held from a snapshot's Persist to its Release, and during a restore. It is
	// taken before mu.
	storing sync.Mutex
	// restores counts the restores. Writers hold storing and mu.
	restores uint64
	// snapshotPanic is set if the latest attempt to write a snapshot panicked.
	snapshotPanic atomic.Pointer[panics.Error]

	// mu serializes Raft's calls with swap and applyThrough.
	mu sync.Mutex
	// halt blocks further entries and snapshots, because the state is missing an
	// entry. Writers hold mu.
	halt atomic.Pointer[Halt]
	// delivered is the last index that Raft has passed to Apply since a restore. Guarded by mu.
	delivered uint64
	// last is the entry that produced the state, or nil if a snapshot did. Writers
	// hold mu.
	last atomic.Pointer[Position]
}

var errSuperseded = errors.New("a newer snapshot was restored meanwhile")

// Apply implements raft.FSM. It skips entries that the state already contains,
// because of a swap or a commit notice.
func (a *adapter) Apply(l *raft.Log) any {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.delivered = l.Index
	return a.applyLocked(l)
}

// applyAhead applies a committed entry that Raft will deliver later.
func (a *adapter) applyAhead(l *raft.Log) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if l.Type == raft.LogCommand {
		a.applyLocked(l)
	}
}

func (a *adapter) applyLocked(l *raft.Log) any {
	if a.halt.Load() != nil || l.Index <= a.machine.Root().Position().Index {
		return nil
	}
	var (
		entry   commandv1.Entry
		results []*commandv1.Result
		err     error
	)
	bug := panics.Catch(func() {
		if err = proto.Unmarshal(l.Data, &entry); err == nil {
			results, err = a.machine.Apply(fsm.Position{Index: l.Index, Term: l.Term}, &entry)
		}
	})
	if cause := cmp.Or(bug, err); cause != nil {
		a.setHalt(newHalt(l.Index, &entry, cause))
		return nil
	}
	if a.record != nil {
		a.record(l.Index)
	}
	a.last.Store(&Position{Index: l.Index, Term: l.Term})
	a.publish(l.Index)
	return results
}

// publish wakes the waiters for the new state. a.mu must be held.
func (a *adapter) publish(index uint64) {
	a.applied.advance(a.machine.Root().Revision(), index)
}

// setHalt stops applying, or resumes if h is nil. A fork is final. a.mu must be held.
func (a *adapter) setHalt(h *Halt) {
	if !a.halt.Load().IsFork() && a.halt.Swap(h) != h {
		a.haltChanged(h)
	}
}

// Snapshot captures the immutable root in constant time.
func (a *adapter) Snapshot() (raft.FSMSnapshot, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	// Raft would label the snapshot with the last entry that it delivered, and delete the log up to it.
	if h := a.halt.Load(); h != nil {
		return nil, h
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
	var err error
	if bug := panics.Catch(func() { err = a.machine.Restore(r) }); bug != nil {
		// Unlike a damaged copy, this will fail again, so the state will only get older.
		a.setHalt(&Halt{Cause: bug})
		err = bug
	}
	if err != nil {
		return fmt.Errorf("restore snapshot: %w", err)
	}
	a.restores++
	a.delivered = 0
	a.setHalt(nil)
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
	if h := a.halt.Load(); h.IsFork() {
		return h
	}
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
	// Raft does not repeat the entries that it delivered during a halt, so the state must have them.
	if got, want := fresh.Root().Position().Index, max(have.Position().Index, a.delivered); got < want {
		return fmt.Errorf("remote state at index %d is behind local index %d", got, want)
	}
	if a.lastApplied != nil && fresh.Root().History().Lacks(have.History(), a.lastApplied()) {
		a.setHalt(&Halt{Cause: errForked})
		return errForked
	}
	if err := loadState(a.machine, fresh.Snapshot()); err != nil {
		return fmt.Errorf("install remote state: %w", err)
	}
	a.setHalt(nil)
	a.last.Store(nil)
	a.publish(a.machine.Root().Position().Index)
	return nil
}

// loadState replaces the state of m.
func loadState(m *fsm.Machine, state *fsm.Snapshot) error {
	var encoded bytes.Buffer
	if _, err := state.WriteTo(&encoded); err != nil {
		return err
	}
	return m.Restore(&encoded)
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
	err := panics.Try(func() error {
		_, err := s.state.WriteTo(sink)
		return err
	})
	bug, _ := errors.AsType[*panics.Error](err)
	s.adapter.snapshotPanic.Store(bug)
	if err != nil {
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
