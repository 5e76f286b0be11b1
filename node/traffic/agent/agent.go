//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"trivet/internal/actor"
	"trivet/internal/log/loglevel"
	"trivet/internal/rpc/serverpool"
	"trivet/node/control"
	"trivet/node/lease"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/podapi"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/upstreamagent"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Config configures an Agent.
type Config struct {
	Pod *workload.Pod
	// Node is the node name shown in reviews.
	Node string
	// Attach returns the pod's steal backend. The agent closes it.
	Attach func(context.Context, *workload.Pod) (steal.Backend, error)
	// Replace pauses exactly the named containers of a pod and reports the result on
	// the channel. If it is nil, replaced containers keep running but get no traffic.
	Replace func(uid string, containers []string) <-chan error
	// Activated is closed when the previous traffic process has yielded the pod. It is
	// nil if there is no previous process.
	Activated <-chan struct{}
	// Drain, if set, makes the agent give up its session and its ports while the node is
	// drained.
	Drain *control.DrainState
	// SetClaims, if set, receives the intercepts that take the messages of the pod's queue
	// consumers. It must not block.
	SetClaims func([]podapi.Claim)

	Pool         *serverpool.Pool
	Leases       *lease.Table
	Forwarder    *forward.Forwarder
	Telepresence *upstreamagent.Adapter
	Logger       *slog.Logger
	Metrics      *Metrics
}

// A phase is a step in the life of an agent. It only ever increases.
type phase int32

const (
	// In phaseStandby, the previous process has the pod. The agent only watches its probes.
	phaseStandby phase = iota
	// In phaseActive, the agent steals the pod's traffic and reviews its intercepts.
	phaseActive
	// In phaseWithdrawn, the node is stopping. The ports are disarmed and the session has ended.
	phaseWithdrawn
	// In phaseYielded, the next process has the session, the armed ports and the paused containers.
	phaseYielded
)

// An Agent is the handle of a running agent. It holds the state that survives a restart
// of the actor, and is safe for concurrent use.
type Agent struct {
	cfg   Config
	ref   actor.Ref[message]
	level *loglevel.Var

	phase      atomic.Int32                        // written only by the actor, or after its end
	intercepts atomic.Pointer[[]*nodev1.Intercept] // nil until they are known
	// session is separate from the Agent, because connections keep it after the agent has stopped.
	session *sessionID
	// attached is set by the driver. It may have been released since.
	attached atomic.Pointer[forward.Pod]
	// stale is set if an input of decide may have changed since the last plan.
	stale      atomic.Bool
	synced     chan struct{}
	markSynced func()
}

// restartPolicy gives up within a second, because the intercepts count as active during the restarts.
var restartPolicy = actor.RestartPolicy{Intensity: 3, OnExceed: actor.Quarantine}

// Spawn starts an agent. It changes no routes until the first call of SetIntercepts.
func Spawn(parent actor.Parent, cfg Config) (*Agent, error) {
	level := loglevel.New(slog.LevelError)
	cfg.Logger = slog.New(loglevel.Include(cfg.Logger.Handler(), level)).With("pod", cfg.Pod.Namespace+"/"+cfg.Pod.Name)
	a := &Agent{cfg: cfg, level: level, session: new(sessionID), synced: make(chan struct{})}
	a.markSynced = sync.OnceFunc(func() { close(a.synced) })
	if cfg.Activated == nil || isClosed(cfg.Activated) {
		a.phase.Store(int32(phaseActive))
	}
	ref, err := actor.Spawn(parent, actor.Spec[message]{
		Name: cfg.Pod.Name, Kind: "agent",
		Restart: restartPolicy,
		Fallback: func(ctx context.Context) {
			// In the other phases, the pod belongs to another process or has been released.
			if a.currentPhase() <= phaseActive && (cfg.Activated == nil || isClosed(cfg.Activated)) {
				FailOpen(ctx, &a.cfg)
			}
		},
		New: func() actor.Behavior[message] { return &agentActor{Agent: a} },
	})
	if err != nil {
		return nil, fmt.Errorf("start agent: %w", err)
	}
	a.ref = ref
	return a, nil
}

// Pod returns the pod that the agent serves.
func (a *Agent) Pod() *workload.Pod { return a.cfg.Pod }

// LogLevel returns the level from which records about the pod are logged even if the node's
// level would omit them.
func (a *Agent) LogLevel() *loglevel.Var { return a.level }

// Synced returns a channel that is closed once the agent could take over the pod: it has
// acted on its intercepts, and has a session if it needs one.
func (a *Agent) Synced() <-chan struct{} { return a.synced }

// Done returns a channel that is closed when the agent has stopped.
func (a *Agent) Done() <-chan struct{} { return a.ref.Done() }

// SetIntercepts replaces the intercepts of the pod's workload, which must not be
// modified afterward. An intercept that is missing has ended, and its carrier streams are closed.
// Intercepts that have not changed should be the same pointers as before.
// SetIntercepts does not block; calls must not overlap.
func (a *Agent) SetIntercepts(intercepts []*nodev1.Intercept) {
	old := a.intercepts.Load()
	if old != nil && slices.Equal(*old, intercepts) {
		return
	}
	a.intercepts.Store(&intercepts)
	a.markStale(a.ref)
}

// markStale asks for a new plan. It does not block.
func (a *Agent) markStale(self actor.Ref[message]) {
	if !a.stale.Swap(true) {
		_ = self.Offer(wake{}) // if the mailbox is full, any of its messages will do
	}
}

// Flush waits until the agent has acted on its current intercepts and drain, or has
// stopped or been quarantined.
func (a *Agent) Flush(ctx context.Context) error {
	if err := a.advance(ctx, a.currentPhase()); !errors.Is(err, actor.ErrQuarantined) {
		return err
	}
	return nil
}

// Bypass returns a function that connects to the application, whatever intercepts its port. It
// returns nil if the agent has stopped or is quarantined, and so steals nothing.
func (a *Agent) Bypass(ctx context.Context) (func(context.Context, netip.AddrPort) (net.Conn, error), error) {
	// A new agent attaches to the pod as its first step.
	switch err := a.advance(ctx, a.currentPhase()); {
	case errors.Is(err, actor.ErrQuarantined), isClosed(a.Done()):
		return nil, nil
	case err != nil:
		return nil, err
	}
	if pod := a.attached.Load(); pod != nil {
		return pod.DialBypass, nil
	}
	return nil, fmt.Errorf("node %s cannot reach pod %s past its intercepts", a.cfg.Node, a.cfg.Pod.Name)
}

// Withdraw disarms the pod, resumes its containers and ends the session. Established
// connections stay open while their intercept exists. Yield may still follow.
func (a *Agent) Withdraw(ctx context.Context) error { return a.advance(ctx, phaseWithdrawn) }

// Yield hands the pod and the session over to the next traffic process, leaving
// ports armed. It returns once this process has stopped accepting. Established
// connections stay open while their intercept exists.
func (a *Agent) Yield(ctx context.Context) error { return a.advance(ctx, phaseYielded) }

func (a *Agent) advance(ctx context.Context, to phase) error {
	for {
		_, err := actor.Ask(ctx, a.ref, func(r actor.Reply[struct{}]) message { return advance{to, r} })
		switch {
		case errors.Is(err, actor.ErrFailed):
			// Ask its successor. The restart policy bounds the attempts.
		case errors.Is(err, actor.ErrQuarantined) && to > phaseActive:
			// Its next attempt would take a pod that this process has given up.
			err := a.ref.Stop(ctx)
			a.phase.Store(int32(to))
			return err
		case errors.Is(err, actor.ErrStopped):
			return actor.Await(ctx, a.Done(), nil) // a stopped agent steals nothing
		default:
			return err
		}
	}
}

// RequestStop begins to stop the agent without blocking. Flush then waits until it has.
func (a *Agent) RequestStop() { a.ref.RequestStop() }

// Retire stops the agent and makes a best-effort attempt to end its session.
// Connections waiting for a tunnel fall back to the application; established ones
// stay open while their intercept exists.
func (a *Agent) Retire(ctx context.Context) error {
	if err := a.ref.Stop(ctx); err != nil {
		return err
	}
	// All traffic processes share the pod's session, so only the active one may end it.
	if a.currentPhase() == phaseActive {
		a.endSession(ctx)
	}
	return nil
}

func (a *Agent) currentPhase() phase { return phase(a.phase.Load()) }

// A sessionID names the agent's session with the manager. It is empty until there is one.
type sessionID struct{ value atomic.Value }

// swap stores id and returns the previous one.
func (s *sessionID) swap(id string) string {
	old, _ := s.value.Swap(id).(string)
	return old
}

func (s *sessionID) get() string {
	id, _ := s.value.Load().(string)
	return id
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
