package fsm

import (
	"fmt"
	"slices"
	"sync/atomic"

	commandv1 "trivet/proto/trivet/command/v1"
)

// DefaultRingSize is the default number of events retained for watchers. At 1,000
// changes per second, a watcher can lag by 16 s before it needs a resync.
const DefaultRingSize = 16384

// Options configures a Machine. The zero value is usable.
type Options struct {
	// RingSize is the number of events kept for watchers; 0 means
	// DefaultRingSize.
	RingSize int
}

// Machine is one server's replica of the state machine. Apply and Restore must be
// called from one goroutine; the other methods are safe for concurrent use.
type Machine struct {
	root atomic.Pointer[Root]
	// ring has all events, and sparse those that [Machine.WatchSparseFrom] delivers.
	ring, sparse ring
	digests      digests
	migrated     atomic.Bool

	// The remaining fields are owned by the goroutine that calls Apply.

	work   *Root
	aside  *setAside
	enc    *encoder
	failed error
}

// New returns a machine with an empty state at revision 0.
func New(o Options) *Machine {
	size := o.RingSize
	if size <= 0 {
		size = DefaultRingSize
	}
	m := &Machine{work: newRoot(), aside: newSetAside(), enc: newEncoder()}
	m.root.Store(m.work.publish(newRoot()))
	m.ring.init(size)
	m.sparse.init(size)
	return m
}

// Root returns the newest published state.
func (m *Machine) Root() *Root { return m.root.Load() }

// Apply applies the commands of one log entry in order, publishes the new state and
// returns one result per command. It takes ownership of e. The rows in the results
// must not be modified.
//
// Apply returns an [*UnknownCommandError] for an unsupported operation or version,
// and an [*InvariantError] if a nonzero pos.Index does not exceed the last applied index.
// After an error the published state is unchanged, and every call fails until
// Restore succeeds.
func (m *Machine) Apply(pos Position, e *commandv1.Entry) ([]*commandv1.Result, error) {
	if m.failed != nil {
		return nil, m.failed
	}
	results, made, err := m.apply(pos, e.GetCommands())
	if err != nil {
		m.failed = err
		return nil, err
	}
	if m.work.epoch != m.Root().epoch {
		m.publishReplaced()
		return results, nil
	}
	root := m.work.publish(m.root.Load())
	// The root changes under the locks of both rings.
	m.ring.publish(root, made.events, made.replaced, func(root *Root) {
		m.sparse.publish(root, slices.DeleteFunc(slices.Clone(made.events), putsClientSession), made.replaced, m.root.Store)
	})
	m.digests.add(root)
	return results, nil
}

// publishReplaced publishes a working state that does not stem from the published one.
func (m *Machine) publishReplaced() {
	root := m.work.publish(newRoot())
	m.ring.reset(root, func(root *Root) { m.sparse.reset(root, m.root.Store) })
	m.digests.reset(root)
}

func (m *Machine) apply(
	pos Position, commands []*commandv1.Command,
) ([]*commandv1.Result, changes, error) {
	if pos.Index != 0 && pos.Index <= m.work.position.Index {
		return nil, changes{}, &InvariantError{Detail: fmt.Sprintf(
			"entry %d comes after entry %d", pos.Index, m.work.position.Index)}
	}
	// Resolve all operations first so that the entry is applied atomically.
	ops := make([]*applier, len(commands))
	for i, c := range commands {
		op, err := applierOf(pos, i, c)
		if err != nil {
			return nil, changes{}, err
		}
		ops[i] = op
	}
	if len(commands) > 0 {
		m.work.history.extend(m.work.position, pos, commands[0].GetTime())
	}
	m.work.position = pos
	results := make([]*commandv1.Result, len(commands))
	var made changes
	for i, c := range commands {
		m.work.revision++
		m.work.commandVersion = max(m.work.commandVersion, c.GetVersion())
		t := &tx{work: m.work, enc: m.enc, cmd: c, changes: made, aside: m.aside}
		t.advanceTime()
		if t.isAmbiguous() {
			t.weighEvidence()
		}
		t.start = len(t.events)
		results[i] = t.execute(ops[i])
		made = t.changes
	}
	return results, made, nil
}

// An InvariantError reports corrupt state. The replica must stop so that the
// corruption does not spread.
type InvariantError struct{ Detail string }

func (e *InvariantError) Error() string { return "state machine invariant broken: " + e.Detail }
