//go:build linux

// This file models the nodes that run a module and the operator who deploys it, and checks the rollouts.

package sim

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/actors"
	"trivet/fsm"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

const (
	moduleName = "probe"
	nodeCount  = 5
	// bakeTime is long enough for one early request for counts.
	bakeTime = 4 * time.Second
	// eventsPerReport is enough for a verdict that chance does not explain.
	eventsPerReport = 100
)

// waves gives the nodes a version in groups of one, two and two.
var waves = []uint32{20, 60, 100}

// A defect is the way in which a version fails, on every node alike. The checks know it, and
// the manager has to find it out.
type defect int

const (
	noDefect defect = iota
	failsPreflight
	failsToStart
	failsOnEvents
	failsInSecondWave // on its events, but only from then on
	numDefects
)

// A version is one bundle of the module. Each is deployed once.
type version struct {
	number int
	defect defect
	// rolledBack is set once the end of its rollout is applied.
	rolledBack bool
}

// failsIn reports whether v does not work in the wave with the given index.
func (v *version) failsIn(wave uint32) bool {
	return v.defect != noDefect && (v.defect != failsInSecondWave || wave > 0)
}

// populateModules creates the nodes and the operator.
func (w *world) populateModules() {
	w.versions = make(map[string]*version)
	for i := range nodeCount {
		name := fmt.Sprint("node-", i+1)
		n := &node{stream: peer{w: w, name: name, identity: "spiffe://sim/node/" + name, session: actors.ModuleStreamID(name), alive: true}}
		w.nodes = append(w.nodes, n)
		w.after(w.behavior.between(0, time.Second), n.step)
	}
	w.after(w.behavior.between(0, 5*time.Second), w.deploy)
}

// deploy starts the rollout of a new version now and then, until the faults end.
func (w *world) deploy() {
	if w.stopped {
		return
	}
	w.after(w.behavior.between(time.Second, 8*time.Second), w.deploy)
	root := w.pickServer(nil).machine.Root()
	if _, busy := root.UnfinishedRollout(moduleName); busy {
		return
	}
	v := &version{number: len(w.versions) + 1}
	// A first version is good, because it may rightly pass untested while no node is connected.
	if m, _ := root.Module(moduleName); m.GetState() == deployer.ModuleState_DEPLOYED {
		v.defect = defect(w.behavior.intN(int(numDefects)))
	}
	digest := fmt.Sprintf("sha256:%064d", v.number)
	w.versions[digest] = v
	const operator = "spiffe://sim/operator/deployer"
	push := &commandv1.PutBundle{Module: moduleName, Digest: digest, Size: 1}
	start := &commandv1.StartRollout{Module: moduleName, Digest: digest, Waves: waves, BakeTime: int64(bakeTime), Preflight: true}
	w.write(nil, &commandv1.Command{Identity: operator, Op: &commandv1.Command_PutBundle{PutBundle: push}}, func(*commandv1.Result, error) {
		w.write(nil, &commandv1.Command{Identity: operator, Op: &commandv1.Command_StartRollout{StartRollout: start}},
			func(*commandv1.Result, error) {})
	})
}

// A node models a node's modules process, together with the handler of its stream on a server.
type node struct {
	// stream has no session row. It only attaches to a server.
	stream peer
	// busy is set while a write is in flight.
	busy bool
	// seen is the latest revision that the node has acted on.
	seen uint64
	// running is the digest of the version that has run since started, if any.
	running string
	started time.Duration
}

// step performs the node's next action and reschedules itself.
func (n *node) step() {
	p, w := &n.stream, n.stream.w
	if w.now > w.Chaos+convergeTime {
		return
	}
	w.after(w.behavior.between(100*time.Millisecond, time.Second), n.step)
	switch {
	case !p.alive:
		p.alive = w.stopped || w.behavior.oneIn(30)
	case !w.stopped && w.behavior.oneIn(200):
		w.tracef("%s dies", p.name)
		p.closeStreams(w.behavior.oneIn(2))
		p.kill()
		n.running = ""
	}
	p.ensureStreams()
	if n.busy || p.server == nil || !p.server.isRunning(p.serverBoot) || p.server.paused {
		return
	}
	root := p.server.machine.Root()
	if root.Revision() < n.seen {
		return
	}
	n.seen = root.Revision()
	if cmd := n.react(root); cmd != nil {
		n.busy = true
		w.write(p.server, cmd, func(*commandv1.Result, error) { n.busy = false })
	}
}

// react does what root asks of the node, and returns the command that reports it, or nil.
func (n *node) react(root *fsm.Root) *commandv1.Command {
	p, w := &n.stream, n.stream.w
	boot := fmt.Sprint("boot", p.incarnation)
	if row, _ := root.Node(p.name); row.GetBootId() != boot {
		op := &commandv1.PutNode{Node: &commandv1.NodeRow{Name: p.name, BootId: boot, Modules: true}}
		return p.command(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: op}})
	}
	if rollout, due := root.PendingPreflight(moduleName, p.name); due {
		op := &commandv1.ReportPreflight{Rollout: rollout.GetId(), Node: p.name}
		if w.versions[rollout.GetToDigest()].defect == failsPreflight {
			op.Problem = "the verifier rejects it"
		}
		return p.command(&commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: op}})
	}
	if digest, due := root.PendingAssignment(moduleName, p.name); due {
		m, _ := root.Module(moduleName)
		op := &commandv1.AssignInstances{Module: moduleName, Generation: m.GetGeneration(), Digest: digest, Nodes: []string{p.name}}
		return &commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: op}} // the server's own
	}
	instance, _ := root.Instance(moduleName, p.name)
	if instance.GetState() == deployer.ModuleInstanceState_IN_PROGRESS {
		return p.command(&commandv1.Command{Op: &commandv1.Command_ReportInstance{ReportInstance: n.obey(instance)}})
	}
	if op := root.PendingCounts(moduleName, p.name); op != nil {
		op.Counts = &modulev1.Counts{Nodes: 1, Events: eventsPerReport, Rows: eventsPerReport, Duration: durationpb.New(w.now - n.started)}
		if rollout, _ := root.UnfinishedRollout(moduleName); w.versions[instance.GetDigest()].failsIn(rollout.GetWave()) {
			op.Counts.Rows, op.Counts.Failed = 0, eventsPerReport
		}
		return p.command(&commandv1.Command{Op: &commandv1.Command_ReportCounts{ReportCounts: op}})
	}
	return nil
}

// obey starts or stops the module, and returns the result.
func (n *node) obey(i *commandv1.InstanceRow) *commandv1.ReportInstance {
	w := n.stream.w
	op := &commandv1.ReportInstance{
		Module: moduleName, Node: i.GetNode(), Generation: i.GetGeneration(), State: deployer.ModuleInstanceState_SUCCEEDED,
	}
	switch d := w.versions[i.GetDigest()].defect; {
	case i.GetDesiredState() == deployer.ModuleState_UNDEPLOYED:
		n.running = ""
	case d == failsPreflight || d == failsToStart:
		op.State, op.Message = deployer.ModuleInstanceState_FAILED, "it does not load"
	case n.running != i.GetDigest():
		n.running, n.started = i.GetDigest(), w.now
	}
	return op
}

// rolloutChanged checks that no version gets past a wave in which it fails.
func (h *history) rolloutChanged(e fsm.Event) {
	w := h.w
	row, _ := e.New.(*commandv1.RolloutRow)
	if row == nil {
		return // dropped from the module's history
	}
	v, passed := w.versions[row.GetToDigest()], row.GetWave()
	w.tracef("the rollout of version %d is %s in wave %d", v.number, row.GetState(), row.GetWave()+1)
	switch row.GetState() {
	case commandv1.RolloutState_ROLLOUT_STATE_DONE:
		w.counts.RolledOut++
		passed++
	case commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK:
		w.counts.RolledBack++
		v.rolledBack = true
	default:
	}
	if passed > 0 && v.failsIn(passed-1) {
		w.failf("version %d failed in wave %d, but its rollout went on", v.number, passed)
	}
}

// instanceChanged checks that no node is told to run a version that was rolled back.
func (h *history) instanceChanged(e fsm.Event) {
	row, _ := e.New.(*commandv1.InstanceRow)
	isAssignment := row.GetGeneration() == e.Revision && row.GetDesiredState() == deployer.ModuleState_DEPLOYED
	if v := h.w.versions[row.GetDigest()]; isAssignment && v.rolledBack {
		h.w.failf("version %d was rolled back, but then reached %s", v.number, row.GetNode())
	}
}

// checkModuleConverged verifies that the last rollout has ended, and that all nodes run the deployed version.
func (w *world) checkModuleConverged(root *fsm.Root) {
	if row, ok := root.UnfinishedRollout(moduleName); ok {
		w.failf("not converged: the rollout of version %d is %s in wave %d",
			w.versions[row.GetToDigest()].number, row.GetState(), row.GetWave()+1)
	}
	m, _ := root.Module(moduleName)
	for _, n := range w.nodes {
		if n.running != m.GetDigest() {
			w.failf("not converged: %s runs %q, but %q is deployed", n.stream.name, n.running, m.GetDigest())
		}
	}
}
