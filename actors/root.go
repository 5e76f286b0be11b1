package actors

import (
	"time"

	"trivet/internal/actor"
)

// singletonRestart is the restart policy of the projector and the janitor. The
// leader needs both, so they restart quickly or escalate.
var singletonRestart = actor.RestartPolicy{
	Min: 50 * time.Millisecond, Max: time.Second,
	Intensity: 5, Window: time.Minute,
	OnExceed: actor.Escalate,
}

// rootMsg is never sent: the root only supervises.
type rootMsg struct{}

// root is the top of the tree. A failure that reaches it stops the leader.
type root struct{ l *Leader }

// Start spawns the groups, then the actors that populate them.
func (r *root) Start(ctx *actor.Ctx[rootMsg]) error {
	l := r.l
	for _, g := range []struct {
		name string
		to   **actor.Group
	}{
		{"intercepts", &l.intercepts},
		{"modules", &l.modules},
		{"questions", &l.questions},
		{"nodes", &l.nodes},
		{"agents", &l.agents},
	} {
		group, err := actor.SpawnGroup(ctx, g.name)
		if err != nil {
			return err
		}
		*g.to = group
	}
	_, err := actor.Spawn(ctx, actor.Spec[projectorMsg]{
		Name: "projector", Kind: "projector", Restart: singletonRestart,
		New: func() actor.Behavior[projectorMsg] { return &projector{l: l} },
	})
	if err != nil {
		return err
	}
	_, err = actor.Spawn(ctx, actor.Spec[janitorMsg]{
		Name: "janitor", Kind: "janitor", Restart: singletonRestart,
		New: func() actor.Behavior[janitorMsg] { return &janitor{l: l} },
	})
	return err
}

// Handle is never called.
func (*root) Handle(*actor.Ctx[rootMsg], rootMsg) error { return nil }

// Stop has nothing to release.
func (*root) Stop(*actor.Ctx[rootMsg], actor.Reason) {}
