package actor

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"trivet/internal/stringsx"
)

// maxFailureBytes bounds the length of [Failure.Message].
const maxFailureBytes = 300

// State is the lifecycle state of an actor.
type State string

// The states that the runtime reports. An actor may name other states with [Ctx.SetState].
const (
	StateRunning     State = "running"
	StateRestarting  State = "restarting"  // failed; waiting for the backoff or for its workers
	StateQuarantined State = "quarantined" // kept failing; waiting for the next attempt
	StateHung        State = "hung"        // found by the watchdog
	StateStopping    State = "stopping"
)

// A Failure describes an error or panic in an actor.
type Failure struct {
	Actor   string // name of the actor that failed
	Message string // valid UTF-8, possibly truncated
	Time    time.Time
}

// A Snapshot describes an actor or group and its live descendants.
type Snapshot struct {
	Name  string
	Kind  string
	State State

	// Restarts counts the restarts of this actor.
	Restarts uint64
	// LastFailure is the actor's most recent failure, or the zero value.
	LastFailure Failure

	// ChildFailures counts the failures of direct children, including children
	// that no longer exist.
	ChildFailures uint64
	// LastChildFailure is the most recent of those failures, or the zero value.
	LastChildFailure Failure

	// MailboxDepth and MailboxCapacity are in messages. Both are zero for a group.
	MailboxDepth, MailboxCapacity int

	// Children is sorted by name.
	Children []Snapshot
	// OmittedChildren is the number of live children missing from Children.
	OmittedChildren int
}

// treeState is the bookkeeping behind a Snapshot. It tracks children separately
// from the library, whose list is safe to read only on the parent's goroutine.
type treeState struct {
	children                      map[*core]struct{}
	restarts, childFailures       uint64
	lastFailure, lastChildFailure *Failure
}

// Snapshot returns the supervision tree with at most maxChildren children per
// supervisor, preferring children with failures, a state other than StateRunning, or
// queued messages.
//
// Snapshot sends no messages, so it works even if actors are hung. Each actor
// is read atomically, but the tree as a whole is not.
func (s *System) Snapshot(maxChildren int) Snapshot { return s.root.core.snapshot(maxChildren) }

func (c *core) snapshot(maxChildren int) Snapshot {
	s, children := c.describe()
	// Keep only the best so far: a group may have tens of thousands of children.
	for _, child := range children {
		candidate := child.snapshot(maxChildren)
		if rank, _ := slices.BinarySearchFunc(s.Children, candidate, compareInterest); rank < maxChildren {
			s.Children = slices.Insert(s.Children, rank, candidate)
			s.Children = s.Children[:min(len(s.Children), maxChildren)]
		}
	}
	s.OmittedChildren = len(children) - len(s.Children)
	slices.SortFunc(s.Children, func(a, b Snapshot) int { return cmp.Compare(a.Name, b.Name) })
	return s
}

// compareInterest sorts first the actors that an operator is most likely to look for.
func compareInterest(a, b Snapshot) int {
	unusual := func(s State) int {
		if s == StateRunning {
			return 0
		}
		return 1
	}
	return cmp.Or(
		b.LastFailure.Time.Compare(a.LastFailure.Time),
		cmp.Compare(b.ChildFailures, a.ChildFailures),
		cmp.Compare(unusual(b.State), unusual(a.State)),
		cmp.Compare(b.MailboxDepth, a.MailboxDepth),
		cmp.Compare(a.Name, b.Name))
}

// describe returns a snapshot of c alone, and c's children.
func (c *core) describe() (Snapshot, []*core) {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	s := Snapshot{
		Name: c.name, Kind: c.kind.name, State: StateRunning,
		Restarts: c.tree.restarts, ChildFailures: c.tree.childFailures,
		MailboxDepth: c.mb.user.len(), MailboxCapacity: c.mb.capacity,
	}
	switch {
	case c.hung:
		s.State = StateHung
	case c.mb.stopping:
		s.State = StateStopping
	case c.mb.quarantined:
		s.State = StateQuarantined
	case c.mb.failed:
		s.State = StateRestarting
	case c.inc != nil:
		s.State = c.inc.state
	}
	if f := c.tree.lastFailure; f != nil {
		s.LastFailure = *f
	}
	if f := c.tree.lastChildFailure; f != nil {
		s.LastChildFailure = *f
	}
	return s, slices.Collect(maps.Keys(c.tree.children))
}

// register counts c as live and adds it to its parent's children.
func (c *core) register() {
	c.kind.live.Add(1)
	if p := c.parent; p != nil {
		p.mb.mu.Lock()
		defer p.mb.mu.Unlock()
		if p.tree.children == nil {
			p.tree.children = make(map[*core]struct{})
		}
		p.tree.children[c] = struct{}{}
	}
}

// unregister undoes register.
func (c *core) unregister() {
	c.kind.live.Add(-1)
	if p := c.parent; p != nil {
		p.mb.mu.Lock()
		defer p.mb.mu.Unlock()
		delete(p.tree.children, c)
	}
}

func (c *core) recordRestart() {
	c.kind.restarts.Add(1)
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	c.tree.restarts++
}

// recordFailure records err on c and on its parent, where it outlives c.
func (c *core) recordFailure(err error) {
	c.kind.failures.Add(1)
	f := &Failure{Actor: c.name, Message: stringsx.Truncate(err.Error(), maxFailureBytes), Time: c.system.exec.Now()}

	c.mb.mu.Lock()
	c.tree.lastFailure = f
	c.mb.mu.Unlock()

	if p := c.parent; p != nil {
		p.mb.mu.Lock()
		defer p.mb.mu.Unlock()
		p.tree.childFailures++
		p.tree.lastChildFailure = f
	}
}
