package peersim

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// ModuleNode simulates the modules process of a trivet node that counts no events. The node must
// register on a control stream. Its fields must not be modified while it runs.
type ModuleNode struct {
	// Load, if set, is called for each bundle to check or start. It returns the problem, if any.
	Load func(digest string) (problem string)
	// Retry is the delay before reopening a broken stream. The default is 20 ms.
	Retry time.Duration

	running sync.Map // module name to digest
}

// Run keeps the module stream open until ctx is done.
func (n *ModuleNode) Run(ctx context.Context, conn grpc.ClientConnInterface) {
	for {
		n.serve(ctx, conn)
		if !sleep(ctx, cmp.Or(n.Retry, 20*time.Millisecond)) {
			return
		}
	}
}

// Running returns the digest of a module's running bundle, or "".
func (n *ModuleNode) Running(module string) string {
	value, _ := n.running.Load(module)
	digest, _ := value.(string)
	return digest
}

func (n *ModuleNode) serve(ctx context.Context, conn grpc.ClientConnInterface) {
	stream, err := nodesvc.NewNodeControlClient(conn).SyncModules(ctx)
	if err != nil {
		return
	}
	send := func(r *nodev1.ModuleReport) { _ = stream.Send(r) } // the next Recv fails too
	send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Hello{Hello: new(nodev1.ModulesHello)}})
	var previous map[string]*nodev1.DesiredModule
	for {
		desired, err := stream.Recv()
		if err != nil {
			return
		}
		for name, m := range desired.GetModules() {
			n.answer(name, previous[name], m, send)
		}
		previous = desired.GetModules()
	}
}

func (n *ModuleNode) answer(name string, old, m *nodev1.DesiredModule, send func(*nodev1.ModuleReport)) {
	if a := m.GetAssignment(); a != nil && !proto.Equal(a, old.GetAssignment()) {
		result := &nodev1.ModuleResult{Module: name, Generation: a.GetGeneration(), Problem: n.load(a.GetDigest())}
		if result.GetProblem() == "" {
			n.running.Store(name, a.GetDigest())
		}
		send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Result{Result: result}})
	}
	if check := m.GetPreflight(); check != nil && !proto.Equal(check, old.GetPreflight()) {
		result := &nodev1.PreflightResult{Rollout: check.GetRollout(), Problem: n.load(check.GetDigest())}
		send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Preflight{Preflight: result}})
	}
	if m.GetCountsRound() != 0 {
		counts := &nodev1.ModuleCounts{Module: name, Generation: m.GetAssignment().GetGeneration(), Round: m.GetCountsRound()}
		send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Counts{Counts: counts}})
	}
}

func (n *ModuleNode) load(digest string) (problem string) {
	if n.Load == nil || digest == "" {
		return ""
	}
	return n.Load(digest)
}
