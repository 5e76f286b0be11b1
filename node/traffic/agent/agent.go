package agent

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/actor"
	"trivet/node/control"
	"trivet/node/traffic/agent/agentapi"
	"trivet/node/traffic/heartbeat"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
)

const (
	// attachMin and attachMax are the wait before the next attempt to attach.
	attachMin = 500 * time.Millisecond
	attachMax = 10 * time.Second
	// rearmEvery is the wait before the next attempt to arm a port that the
	// manager takes for served.
	rearmEvery = 2 * time.Second
	// mailbox is how many messages may wait; the worker that follows the
	// manager waits for room.
	mailbox = 32
)

// ContractVersion is the published contract's that agents keep to. They show it instead
// of the build's: the manager takes agents of one workload that differ for inconsistent,
// and its intercepts from them, while nodes are upgraded one after the other.
const ContractVersion = "v2.30.0"

// Config describes an agent.
type Config struct {
	Pod *workload.Pod
	// Node is for people to read, Version the agent's.
	Node, Version string
	// ServicePort is where the agent serves published clients in the pod, without
	// authentication; 0: nowhere.
	ServicePort uint16
	Pool        *control.Pool
	// Attach returns the backend for the pod, which belongs to the agent.
	Attach func(context.Context, *workload.Pod) (steal.Backend, error)
	// Replace has exactly the named containers of the pod with that UID paused, and
	// says when they are. Nil: an app that is replaced goes on, without visitors.
	Replace func(uid string, containers []string) <-chan error
	Heart   *heartbeat.Heart
	Tunnels *Tunnels
	Logger  *slog.Logger
	Metrics *Metrics
	// Begin is closed when the process before this one has given the pod up, armed as it
	// was; nil: there is none. Until then the agent only learns what there is to do.
	Begin <-chan struct{}
}

// Agent is a running agent.
type Agent struct {
	cfg     Config
	ref     actor.Ref[Msg]
	session *atomic.Pointer[string]
	// informed is closed when the manager has said what there is to do.
	informed chan struct{}
	inform   func()
	// inherits: what is armed is the process's before this one.
	inherits atomic.Bool
	// yielded: another process has the pod.
	yielded atomic.Bool
}

// Spawn starts an agent.
func Spawn(parent actor.Parent, cfg Config) (*Agent, error) {
	cfg.Logger = cfg.Logger.With("pod", cfg.Pod.Namespace+"/"+cfg.Pod.Name)
	a := &Agent{cfg: cfg, session: &atomic.Pointer[string]{}, informed: make(chan struct{})}
	a.inform = sync.OnceFunc(func() { close(a.informed) })
	a.inherits.Store(!a.isBegun())
	ref, err := actor.Spawn(parent, actor.Spec[Msg]{
		Name: cfg.Pod.Name, Kind: "agent", Capacity: mailbox,
		Restart: actor.RestartPolicy{Max: 5 * time.Second, Intensity: 20},
		New:     func() actor.Behavior[Msg] { return &agentActor{Agent: a} },
	})
	if err != nil {
		return nil, fmt.Errorf("start agent: %w", err)
	}
	a.ref = ref
	return a, nil
}

// Pod returns the pod that the agent serves.
func (a *Agent) Pod() *workload.Pod { return a.cfg.Pod }

// Done is closed when the agent has ended, asked to or because it failed too
// often.
func (a *Agent) Done() <-chan struct{} { return a.ref.Done() }

// Retire stops the agent: its connections that wait for a tunnel go to the
// app, open ones go on. Then it tells the manager, if that can be done at
// once.
func (a *Agent) Retire(ctx context.Context) error {
	if err := a.ref.Stop(ctx); err != nil {
		return err
	}
	id := a.session.Load()
	if id == nil || a.yielded.Load() {
		return nil
	}
	if err := depart(ctx, a.cfg.Pool, *id); err != nil {
		a.cfg.Logger.Debug("manager was not told that the agent is gone", "session", *id, "err", control.Describe(err))
	}
	return nil
}

// agentActor is one incarnation of an agent.
type agentActor struct {
	*Agent

	// fresh is a backend on its way from the worker that got it.
	fresh     atomic.Pointer[steal.Backend]
	service   *agentapi.Service // nil: there is none
	pod       *attached         // nil until attached
	trouble   error             // why the pod is not attached
	backoff   control.Backoff
	list      []*manager.InterceptInfo
	listed    bool
	current   bool              // list came by the stream that is open
	serving   map[portID]string // port -> intercept
	armed     map[portID]bool
	udp       bool               // datagrams are being received
	reviews   map[string]*review // by intercept
	inherited bool               // ports may be armed that no intercept wants
	// here ends when another process has the pod.
	here     context.Context
	leave    context.CancelFunc
	rearming bool              // a recheck is due because a port was not armed
	visits   map[portID]string // what the owners were told of connections with the app
	looking  map[string]bool   // intercepts that it is being found out about
	replaced replacement
}

// Start implements rt.Behavior.
func (a *agentActor) Start(ctx *actor.Ctx[Msg]) error {
	a.backoff = control.Backoff{Min: attachMin, Max: attachMax}
	a.visits = map[portID]string{}
	a.serving, a.armed, a.reviews, a.looking = map[portID]string{}, map[portID]bool{}, map[string]*review{}, map[string]bool{}
	a.here, a.leave = context.WithCancel(context.Background())
	if a.yielded.Load() {
		return nil
	}
	if a.service = a.newService(); a.service != nil {
		ctx.Go("service", a.whileHere(func(ctx context.Context) {
			if a.mayBegin(ctx) {
				a.serveClients(ctx, a.service)
			}
		}))
	}
	if a.cfg.Pod.Refusal == "" {
		a.attach(ctx)
	} else {
		a.trouble = refuse("%s", a.cfg.Pod.Refusal)
	}
	self := ctx.Self()
	keeper := &sessionKeeper{
		pod: a.cfg.Pod, version: a.cfg.Version, pool: a.cfg.Pool, logger: a.cfg.Logger, metrics: a.cfg.Metrics,
		apiPort: servicePort(a.cfg.Pod, a.cfg.ServicePort), tunnels: a.cfg.Tunnels,
		id:   a.session,
		push: func(ctx context.Context, m Msg) error { return self.Push(ctx, m) },
	}
	ctx.Go("session", a.whileHere(keeper.run))
	return nil
}

// Handle implements rt.Behavior.
func (a *agentActor) Handle(ctx *actor.Ctx[Msg], m Msg) error {
	if a.yielded.Load() {
		a.handleYielded(ctx, m)
		return nil
	}
	switch m := m.(type) {
	case attachResult:
		a.onAttached(ctx, m)
	case reattach:
		a.attach(ctx)
	case arrived:
		// The manager may have forgotten what this agent told another server;
		// what it wants to hear comes with the next snapshot.
		a.reviews, a.current = map[string]*review{}, false
	case snapshot:
		a.list, a.listed, a.current = m.intercepts, true, true
		a.inform()
		a.apply(ctx)
	case reviewed:
		a.onReviewed(ctx, m)
	case recheck:
		a.rearming = false
		a.retryReplacing()
		a.apply(ctx)
	case replaced:
		a.onReplaced(ctx, m)
	case lookedFor:
		a.onLookedFor(ctx, m)
	case lookAgain:
		delete(a.looking, m.intercept)
		a.findEnded(ctx)
	case yield:
		a.yield(ctx, m)
	case workerDone:
	}
	return nil
}

// Stop implements rt.Behavior. The accept loop has disarmed the pod by now.
func (a *agentActor) Stop(*actor.Ctx[Msg], actor.Reason) {
	a.leave()
	a.cfg.Metrics.armed.Sub(float64(len(a.armed)))
	a.endReplacing()
	if a.pod != nil {
		a.pod.routes.close()
		a.pod.release()
	}
	if b := a.fresh.Swap(nil); b != nil {
		a.discard(*b)
	}
}

func (a *agentActor) discard(b steal.Backend) {
	if err := b.Close(); err != nil {
		a.cfg.Logger.Warn("attachment did not close in order", "err", err)
	}
}

// attach asks for the backend.
func (a *agentActor) attach(ctx *actor.Ctx[Msg]) {
	ctx.Go("attach", func(ctx context.Context) Msg {
		if !a.mayBegin(ctx) {
			return attachResult{ctx.Err()}
		}
		backend, err := a.cfg.Attach(ctx, a.cfg.Pod)
		if err == nil {
			a.fresh.Store(&backend)
		}
		return attachResult{err}
	})
}

func (a *agentActor) onAttached(ctx *actor.Ctx[Msg], m attachResult) {
	var backend steal.Backend
	err := m.err
	if b := a.fresh.Swap(nil); b != nil {
		backend = *b
		if a.inherited = a.inherits.Swap(false); !a.inherited {
			// What a process before this one has armed is nobody's now.
			if err = disarmAll(backend); err != nil {
				a.discard(backend)
			}
		}
	}
	if err != nil {
		a.trouble = err
		a.cfg.Metrics.armFailures.Inc()
		a.cfg.Logger.Error("agent is not attached to its pod", "err", err)
		ctx.After(a.backoff.Next(), reattach{})
		a.apply(ctx)
		return
	}
	a.trouble = nil
	a.backoff.Reset()
	a.pod = &attached{
		name: a.cfg.Pod.Namespace + "/" + a.cfg.Pod.Name, backend: backend, routes: newRoutes(),
		logger: a.cfg.Logger, session: a.session, service: a.service, users: 1,
	}
	// First the ports are armed: visitors may be waiting already.
	a.apply(ctx)
	loop := &acceptor{pod: a.pod, tunnels: a.cfg.Tunnels, heart: a.cfg.Heart}
	a.pod.taking.Add(1)
	ctx.Go("accept", func(ctx context.Context) Msg {
		loop.run(ctx)
		return workerDone{}
	})
}

// apply makes the pod as the last snapshot wants it.
func (a *agentActor) apply(ctx *actor.Ctx[Msg]) {
	if !a.listed || (a.pod == nil && a.trouble == nil) {
		return // too early
	}
	p := decide(a.cfg.Pod, a.serving, a.list)
	a.findEnded(ctx)
	failed := map[portID]error{}
	if a.pod != nil {
		a.receive(ctx, p)
		failed = a.rearm(p)
	}
	a.replace(ctx, p, failed)
	before := a.serving
	a.serving = map[portID]string{}
	for port, s := range p.Ports {
		err := failed[port]
		if a.pod == nil {
			err = a.trouble
		}
		if err == nil && s.Replace {
			err = a.replaced.err
		}
		switch {
		case err == nil:
			a.serving[port] = s.Intercept
			if before[port] != s.Intercept {
				a.visits[port] = a.settle(ctx, port, s.Existing)
			}
			// The review waits for an app that is replaced to be away.
			if s.Waiting && !(s.Replace && a.replaced.pending) {
				a.review(ctx, s.Intercept, a.approval(port, s))
			}
		case s.Waiting:
			a.review(ctx, s.Intercept, disapproval(fmt.Sprintf("cannot intercept port %v: %v", port, err)))
		default:
			a.retryArming(ctx)
		}
	}
	for _, r := range p.Refusals {
		a.review(ctx, r.Intercept, disapproval(r.Message))
	}
	a.forgetReviews()
}

// receive starts to take datagrams, with the first UDP port that is intercepted.
func (a *agentActor) receive(ctx *actor.Ctx[Msg], p plan) {
	for port := range p.Ports {
		if a.udp || port.Protocol != steal.UDP || a.pod.backend.Datagrams() == nil {
			continue
		}
		a.udp = true
		loop := &receiver{pod: a.pod, tunnels: a.cfg.Tunnels, heart: a.cfg.Heart, names: nameServers(a.cfg.Pod)}
		a.pod.taking.Add(1)
		ctx.Go("receive", func(ctx context.Context) Msg {
			loop.run(ctx)
			return workerDone{}
		})
	}
}

// rearm arms the ports of the plan and no others, and returns those that could
// not be armed.
func (a *agentActor) rearm(p plan) map[portID]error {
	targets := make(map[portID]target, len(p.Ports))
	for port, s := range p.Ports {
		targets[port] = s.target
	}
	// First where connections go, then that they come.
	a.pod.routes.set(targets)
	if a.inherited {
		a.inherited = false
		a.disarmOthers(p)
	}
	failed := map[portID]error{}
	for port := range p.Ports {
		if a.armed[port] {
			continue
		}
		if err := arm(a.cfg.Pod, a.pod.backend, port); err != nil {
			failed[port] = err
			delete(targets, port)
			a.cfg.Metrics.armFailures.Inc()
			a.cfg.Logger.Error("port is not armed", "port", port, "err", err)
			_ = disarm(a.cfg.Pod, a.pod.backend, port) // of what was armed before the error
			continue
		}
		a.armed[port] = true
		a.cfg.Metrics.armed.Inc()
		a.cfg.Logger.Info("port is armed", "port", port, "intercept", p.Ports[port].Intercept)
	}
	for port := range a.armed {
		if _, wanted := p.Ports[port]; wanted {
			continue
		}
		if err := disarm(a.cfg.Pod, a.pod.backend, port); err != nil {
			// Its connections go to the app by way of this process.
			a.cfg.Logger.Error("port is not disarmed", "port", port, "err", err)
			continue
		}
		delete(a.armed, port)
		a.cfg.Metrics.armed.Dec()
		a.cfg.Logger.Info("port is disarmed", "port", port)
	}
	if len(failed) > 0 {
		a.pod.routes.set(targets)
	}
	return failed
}

// retryArming has everything looked at again in a while.
func (a *agentActor) retryArming(ctx *actor.Ctx[Msg]) {
	if !a.rearming {
		a.rearming = true
		ctx.After(rearmEvery, recheck{})
	}
}
