package actor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/asynkron/protoactor-go/actor"
)

const groupKind = "group"

// A group escalates once at least minQuarantined of its children, and one in
// quarantineShare, have been quarantined within quarantineWindow.
const (
	minQuarantined   = 20
	quarantineShare  = 10
	quarantineWindow = time.Minute
)

// groupState is the group-specific part of a core. It is accessed only on the
// mailbox goroutine.
type groupState struct {
	quarantined map[string]time.Time // the latest quarantine of each child, by its library ID
}

// recordQuarantine returns the number of children quarantined within the window, including this one.
func (g *groupState) recordQuarantine(id string, now time.Time) int {
	maps.DeleteFunc(g.quarantined, func(_ string, at time.Time) bool { return now.Sub(at) >= quarantineWindow })
	g.quarantined[id] = now
	return len(g.quarantined)
}

// A Group is a supervisor that handles no messages. Its children restart
// independently. The group itself never restarts, because it could not recreate
// them.
type Group struct{ core *core }

// SpawnGroup starts a group. It returns the same errors as [Spawn].
func SpawnGroup(parent Parent, name string) (*Group, error) {
	if name == "" {
		return nil, errors.New("spawn group: name is empty")
	}
	p := parent.node()
	g := newGroup(p.system, p, name)
	if err := spawnChild(parent, g.core); err != nil {
		return nil, err
	}
	return g, nil
}

func newGroup(system *System, parent *core, name string) *Group {
	c := newCore(system, parent, name, groupKind, 0)
	c.group = &groupState{quarantined: make(map[string]time.Time)}
	c.hooks = groupHooks{c}
	c.mb.supervisor = true
	return &Group{c}
}

// Stop stops the group's descendants and then the group, and waits for them. Later
// calls to Spawn return ErrStopped. If ctx is done first, Stop returns its error
// and the shutdown continues in the background. A descendant must not call Stop.
func (g *Group) Stop(ctx context.Context) error {
	g.core.requestStop()
	return g.core.wait(ctx)
}

// RequestStop is like Stop but does not wait.
func (g *Group) RequestStop() { g.core.requestStop() }

// Done returns a channel that is closed when the group has ended.
func (g *Group) Done() <-chan struct{} { return g.core.doneChan() }

// Err returns nil while Done is open, and then ErrStopped.
func (g *Group) Err() error { return g.core.err() }

func (g *Group) node() *core { return g.core }

func (g *Group) adopt(child *core) error { return g.core.adopt(child) }

// spawn asks a group to spawn a child.
type spawn struct {
	child *core
	reply chan error // capacity 1
}

// adopt spawns child on the group's goroutine, because the library's child list is
// not safe for concurrent use. It returns promptly: a group never blocks or
// suspends, and answers pending requests when it stops. The queue holds one request
// per blocked caller.
func (c *core) adopt(child *core) error {
	s := &spawn{child: child, reply: make(chan error, 1)}
	if err := c.mb.post(item{msg: s}); err != nil {
		return err
	}
	return <-s.reply
}

// groupHooks handles a group's spawn requests.
type groupHooks struct{ core *core }

func (groupHooks) start(*incarnation) error { return nil }

func (h groupHooks) handle(msg any) (err error) {
	s, ok := msg.(*spawn)
	if !ok {
		return fmt.Errorf("unexpected group message %T", msg)
	}
	err = errors.New("spawn panicked")
	defer func() { s.reply <- err }()
	err = s.child.spawnWith(h.core.mb.invoker.(actor.SpawnerContext))
	return nil
}

func (groupHooks) stop(Reason) {}

func (groupHooks) lost(any) {}
