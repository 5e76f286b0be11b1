//go:build linux

package traffic

import (
	"context"
	"log/slog"
	"slices"

	"golang.org/x/sync/errgroup"

	"trivet/internal/actor"
	"trivet/node/traffic/agent"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// reconcilerMsg is a message to the reconciler.
type reconcilerMsg interface{ isReconcilerMsg() }

// desiredChanged carries a new desired state.
type desiredChanged struct {
	desired *nodev1.DesiredState
	// stored is set if the node has no control stream, and the state no intercepts.
	stored bool
}

// workloadsChanged carries a new set of local workloads.
type workloadsChanged struct{ set *workload.Set }

// agentGone reports that an agent is cleaned up, so that its pod can get a new one.
type agentGone struct {
	uid   string
	agent *agent.Agent
}

// shutdown retires all agents permanently.
type shutdown struct{ reply actor.Reply[struct{}] }

// yield gives up all pods by calling release. The agents remain for their open
// connections.
type yield struct {
	release func(*agent.Agent, context.Context) error
	reply   actor.Reply[struct{}]
}

// listAgents requests all agents, including agents that are retiring.
type listAgents struct{ reply actor.Reply[[]*agent.Agent] }

// checkIdle asks whether only the agents of proxied pods remain.
type checkIdle struct{ reply actor.Reply[bool] }

// workerDone is returned by workers that have no result.
type workerDone struct{}

func (desiredChanged) isReconcilerMsg()   {}
func (workloadsChanged) isReconcilerMsg() {}
func (agentGone) isReconcilerMsg()        {}
func (shutdown) isReconcilerMsg()         {}
func (yield) isReconcilerMsg()            {}
func (listAgents) isReconcilerMsg()       {}
func (checkIdle) isReconcilerMsg()        {}
func (workerDone) isReconcilerMsg()       {}

type reconcilerConfig struct {
	// parent is where agents are spawned.
	parent actor.Parent
	// agent returns the configuration of a pod's agent.
	agent func(*workload.Pod) agent.Config
	// isProxied reports whether a pod uses the proxy backend.
	isProxied func(*workload.Pod) bool
	// detach ends the attachment to a pod.
	detach func(ctx context.Context, uid string) error
	// waitActive is Handover.waitActive.
	waitActive func(ctx context.Context) bool
	// attached lists pods attached for an earlier process, which may no longer be
	// needed.
	attached []string
	logger   *slog.Logger
}

// The reconciler actor keeps one agent for each local pod that needs one.
type reconciler struct {
	cfg reconcilerConfig
	// desired is the stored state until the manager sends one.
	desired *nodev1.DesiredState
	set     *workload.Set
	// intercepts is nil while the manager is unreachable. Running agents then keep
	// their intercepts until the leases end, and new agents get none.
	intercepts map[workloadKey][]*nodev1.Intercept
	agents     map[string]*agentEntry
	// closing holds the replies to send once all agents have stopped.
	closing []actor.Reply[struct{}]
	closed  bool
	// yielded is set once the pods have been given up.
	yielded bool
}

type workloadKey struct{ namespace, name string }

type agentEntry struct {
	agent    *agent.Agent
	retiring bool
}

func (r *reconciler) Start(ctx *actor.Ctx[reconcilerMsg]) error {
	r.agents = map[string]*agentEntry{}
	want := r.desiredPods()
	for _, uid := range r.cfg.attached {
		if want[uid] == nil {
			r.detachWhenActive(ctx, uid)
		}
	}
	r.reconcile(ctx)
	return nil
}

func (r *reconciler) Handle(ctx *actor.Ctx[reconcilerMsg], m reconcilerMsg) error {
	switch m := m.(type) {
	case desiredChanged:
		r.desired, r.intercepts = m.desired, groupIntercepts(m)
	case workloadsChanged:
		r.set = m.set
	case agentGone:
		if entry := r.agents[m.uid]; entry != nil && entry.agent == m.agent {
			delete(r.agents, m.uid)
		}
	case shutdown:
		r.closed = true
		r.closing = append(r.closing, m.reply)
	case yield:
		r.yielded = true
		r.yieldAll(ctx, m)
	case listAgents:
		m.reply.Send(r.allAgents())
		return nil
	case checkIdle:
		m.reply.Send(r.isIdle())
	case workerDone:
	}
	// The successor process runs the agents now, so only a shutdown may change them here.
	if r.yielded && !r.closed {
		return nil
	}
	r.reconcile(ctx)
	return nil
}

func (r *reconciler) Stop(*actor.Ctx[reconcilerMsg], actor.Reason) {
	for _, w := range r.closing {
		w.Fail(actor.ErrStopped)
	}
}

func groupIntercepts(m desiredChanged) map[workloadKey][]*nodev1.Intercept {
	if m.stored {
		return nil
	}
	groups := map[workloadKey][]*nodev1.Intercept{}
	for _, in := range m.desired.GetIntercepts() {
		key := workloadKey{in.GetNamespace(), in.GetWorkload()}
		groups[key] = append(groups[key], in)
	}
	return groups
}

func (r *reconciler) desiredPods() map[string]*workload.Pod {
	if r.closed {
		return nil
	}
	return selectPods(r.desired, r.set, r.cfg.isProxied)
}

// selectPods returns the pods of set that need an agent, by UID. set may be nil.
func selectPods(desired *nodev1.DesiredState, set *workload.Set, isProxied func(*workload.Pod) bool) map[string]*workload.Pod {
	out := map[string]*workload.Pod{}
	for _, w := range desired.GetAgents() {
		if p := set.Assigned(w); p != nil {
			out[p.UID] = p
		}
	}
	// All traffic to a proxied pod passes through its agent, so it always needs one. So
	// does a pod with routed ports, unless the node is drained.
	if set == nil {
		return out
	}
	for _, w := range set.Workloads {
		for _, p := range w.Pods {
			routed := len(p.RoutedPorts) > 0 && desired.GetDrain() == nil
			if routed || isProxied(p) {
				out[p.UID] = p
			}
		}
	}
	return out
}

// reconcile starts and retires agents to match desiredPods, and gives them their
// intercepts.
func (r *reconciler) reconcile(ctx *actor.Ctx[reconcilerMsg]) {
	want := r.desiredPods()
	for uid, m := range r.agents {
		// A changed pod needs a new agent, which is spawned once the old agent is gone.
		if !m.retiring && !want[uid].Equal(m.agent.Pod()) {
			r.retire(ctx, uid, m, want[uid] == nil && !r.closed)
		}
	}
	for uid, pod := range want {
		if r.agents[uid] == nil {
			r.spawn(uid, pod)
		}
	}
	r.applyLogLevels()
	// Until the manager has listed the intercepts, an empty list would wrongly end them.
	if r.intercepts != nil {
		for _, a := range r.liveAgents() {
			a.SetIntercepts(r.interceptsOf(a.Pod()))
		}
	}
	if r.closed && len(r.agents) == 0 {
		for _, w := range r.closing {
			w.Send(struct{}{})
		}
		r.closing = nil
	}
}

// applyLogLevels gives each agent the log level that the manager wants for its pod.
func (r *reconciler) applyLogLevels() {
	for _, a := range r.desired.GetAgents() {
		if entry := r.agents[a.GetPodUid()]; entry != nil && entry.agent.Pod().Namespace == a.GetNamespace() {
			applyLogLevel(entry.agent.LogLevel(), a.GetLogLevel(), r.cfg.logger)
		}
	}
}

// interceptsOf returns the intercepts that apply to pod.
func (r *reconciler) interceptsOf(pod *workload.Pod) []*nodev1.Intercept {
	return slices.DeleteFunc(slices.Clone(r.intercepts[workloadKey{pod.Namespace, pod.Workload}]), func(in *nodev1.Intercept) bool {
		return len(in.GetOnlyPods()) > 0 && !slices.Contains(in.GetOnlyPods(), pod.Name)
	})
}

func (r *reconciler) spawn(uid string, pod *workload.Pod) {
	a, err := agent.Spawn(r.cfg.parent, r.cfg.agent(pod))
	if err != nil {
		r.cfg.logger.Error("failed to start agent", "pod", pod.Name, "err", err)
		return // the group of agents is stopping
	}
	r.agents[uid] = &agentEntry{agent: a}
}

// retire stops an agent and optionally detaches its pod.
func (r *reconciler) retire(ctx *actor.Ctx[reconcilerMsg], uid string, m *agentEntry, detach bool) {
	m.retiring = true
	m.agent.RequestStop()
	ctx.Go("retire "+uid, func(ctx context.Context) reconcilerMsg {
		if m.agent.Retire(ctx) == nil && detach {
			r.detachNow(ctx, uid)
		}
		return agentGone{uid, m.agent}
	})
}

// detachWhenActive detaches a pod once this process is the active one.
func (r *reconciler) detachWhenActive(ctx *actor.Ctx[reconcilerMsg], uid string) {
	ctx.Go("detach "+uid, func(ctx context.Context) reconcilerMsg {
		end := actor.AllowStall(ctx)
		active := r.cfg.waitActive(ctx)
		end()
		if active {
			r.detachNow(ctx, uid)
		}
		return workerDone{}
	})
}

func (r *reconciler) detachNow(ctx context.Context, uid string) {
	if err := r.cfg.detach(ctx, uid); err != nil {
		r.cfg.logger.Warn("failed to detach pod", "uid", uid, "err", err)
	}
}

func (r *reconciler) isIdle() bool {
	for _, m := range r.agents {
		if m.retiring || !r.cfg.isProxied(m.agent.Pod()) {
			return false
		}
	}
	return true
}

func (r *reconciler) allAgents() []*agent.Agent {
	var out []*agent.Agent
	for _, m := range r.agents {
		out = append(out, m.agent)
	}
	return out
}

// liveAgents returns the agents that are not retiring.
func (r *reconciler) liveAgents() []*agent.Agent {
	var out []*agent.Agent
	for _, m := range r.agents {
		if !m.retiring {
			out = append(out, m.agent)
		}
	}
	return out
}

// yieldAll yields all pods concurrently and then replies.
func (r *reconciler) yieldAll(ctx *actor.Ctx[reconcilerMsg], m yield) {
	agents := r.liveAgents()
	ctx.Go("yield", func(ctx context.Context) reconcilerMsg {
		var all errgroup.Group
		for _, a := range agents {
			all.Go(func() error { return m.release(a, ctx) })
		}
		if err := all.Wait(); err != nil {
			r.cfg.logger.Error("failed to yield pod", "err", err)
		}
		m.reply.Send(struct{}{})
		return workerDone{}
	})
}
