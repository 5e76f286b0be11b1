package actors

import (
	"time"

	"trivet/internal/actor"
)

const (
	projectorCapacity = 64
	// janitorCapacity takes a wish of every awake session.
	janitorCapacity = maxAwakeSessions
)

// restartOfOne is how the projector and the janitor come back. Without either
// the leader does nothing, so they come back soon or not at all.
var restartOfOne = actor.RestartPolicy{
	Min: 50 * time.Millisecond, Max: time.Second,
	Intensity: 5, Window: time.Minute,
	OnExceed: actor.Escalate,
}

// rootMsg has no values: the root supervises and is told nothing.
type rootMsg struct{}

// root is leader@T itself. Any failure that reaches it is the end of the tree.
type root struct{ l *Leader }

// Start brings up the groups and then those who fill them.
func (r *root) Start(ctx *actor.Ctx[rootMsg]) error {
	l := r.l
	for _, g := range []struct {
		name string
		to   **actor.Group
	}{
		{"intercepts", &l.intercepts},
		{"modules", &l.modules},
		{"nodes", &l.nodes},
		{"agents", &l.agents},
		{"clients", &l.clients},
	} {
		group, err := actor.SpawnGroup(ctx, g.name, actor.GroupPolicy{})
		if err != nil {
			return err
		}
		*g.to = group
	}
	_, err := actor.Spawn(ctx, actor.Spec[projectorMsg]{
		Name: "projector", Kind: "projector", Capacity: projectorCapacity, Restart: restartOfOne,
		New: func() actor.Behavior[projectorMsg] { return &projector{l: l} },
	})
	if err != nil {
		return err
	}
	_, err = actor.Spawn(ctx, actor.Spec[janitorMsg]{
		Name: "janitor", Kind: "janitor", Capacity: janitorCapacity, Restart: restartOfOne,
		New: func() actor.Behavior[janitorMsg] { return &janitor{l: l} },
	})
	return err
}

// Handle is never called.
func (*root) Handle(*actor.Ctx[rootMsg], rootMsg) error { return nil }

// Stop has nothing to release.
func (*root) Stop(*actor.Ctx[rootMsg], actor.Reason) {}
