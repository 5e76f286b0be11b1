//go:build e2e

package cluster_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// sync opens a node stream, sends report and returns the first response.
func (f *fixture) sync(at *clustertest.Member, name string, report *nodev1.NodeReport) (nodesvc.NodeControl_SyncClient, *nodev1.DesiredState, error) {
	f.t.Helper()
	stream, err := nodesvc.NewNodeControlClient(f.Conn(at, pki.RoleNode, name)).Sync(f.ctx)
	must(f.t, err)
	must(f.t, stream.Send(report))
	desired, err := stream.Recv()
	return stream, desired, err
}

func hello(name string, highest *nodev1.Fence) *nodev1.NodeReport {
	return &nodev1.NodeReport{Hello: &nodev1.NodeHello{
		Name: name, BootId: "boot", Version: "v1", StealBackend: "proxy", Highest: highest, Modules: true, Debug: true,
	}}
}

func TestWorkloadsBeyondTheLimitCostOnlyThemselves(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1)
	setLimit := func(n uint32) {
		_, err := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleOperator, "admin")).
			SetLimits(f.ctx, &operatorv1.SetLimitsRequest{Limits: &operatorv1.Limits{WorkloadsPerNode: n}})
		must(t, err)
	}
	report := func(want string, names ...string) nodesvc.NodeControl_SyncClient {
		r := hello("full", nil)
		r.Workloads = new(nodev1.Workloads)
		for _, name := range names {
			pods := []*nodev1.Pod{{Name: name, Uid: name, Ip: "10.0.1.1"}}
			r.Workloads.Workloads = append(r.Workloads.Workloads, &nodev1.Workload{Namespace: "shop", Name: name, Kind: "Deployment", Pods: pods})
		}
		stream, _, err := f.sync(f.Servers[0], "full", r)
		got := ""
		for row := range f.Servers[0].Server.Root().WorkloadsOn("full") {
			got += row.GetName()
		}
		if err != nil || got != want {
			t.Fatalf("a report of %v stores %q, %v; want %q", names, got, err, want)
		}
		return stream
	}
	setLimit(2)
	report("c", "c")
	stream := report("ac", "a", "b", "c")
	setLimit(3)
	for err := error(nil); err == nil; { // the server makes the node report again
		_, err = stream.Recv()
		must(t, f.ctx.Err())
	}
	report("abc", "a", "b", "c")
}

func TestNodeDesiredState(t *testing.T) {
	f := newFixture(t, 3)
	// Open a second stream for the same node on another server.
	stream, first, err := f.sync(f.Servers[1], "node-1", hello("node-1", nil))
	must(t, err)
	if len(first.GetAgents()) != 0 {
		t.Errorf("initial desired agents = %v, want none", first.GetAgents())
	}
	if fence := first.GetFence(); fence.GetClusterId() != "test" || fence.GetTerm() == 0 || fence.GetRevision() == 0 {
		t.Errorf("fence %v", fence)
	}
	alice := f.manager(2, pki.RoleClient, "alice")
	sess := f.arriveClient(alice, "alice")
	ensured := make(chan error, 1)
	go func() {
		snap, err := alice.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: sess, Name: "echo", Namespace: "default"})
		if err == nil && len(snap.GetAgents()) != 1 {
			t.Errorf("EnsureAgent() = %v, want one agent", snap.GetAgents())
		}
		ensured <- err
	}()
	next, err := stream.Recv()
	must(t, err)
	want := []*nodev1.AgentAssignment{{Namespace: "default", Workload: "echo", PodUid: podUID}}
	if d := cmp.Diff(want, next.GetAgents(), protocmp.Transform()); d != "" {
		t.Errorf("desired agents (-want +got):\n%s", d)
	}
	if next.GetFence().GetRevision() <= first.GetFence().GetRevision() {
		t.Errorf("fence did not advance: %v, then %v", first.GetFence(), next.GetFence())
	}
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	must(t, <-ensured)

	// No server sends a state older than the node's fence.
	for _, at := range f.Servers {
		s, desired, err := f.sync(at, "node-1", hello("node-1", next.GetFence()))
		must(t, err)
		if desired.GetFence().GetRevision() < next.GetFence().GetRevision() || len(desired.GetAgents()) != 1 {
			t.Errorf("%s sent stale desired state: %v", at.Name, desired)
		}
		must(t, s.CloseSend())
	}
	// A node with an older fence gets the current state.
	older := proto.CloneOf(first.GetFence())
	_, desired, err := f.sync(f.Servers[0], "node-1", hello("node-1", older))
	must(t, err)
	if len(desired.GetAgents()) != 1 {
		t.Errorf("desired state = %v, want one agent", desired)
	}
	// Removing the workload removes its agent.
	must(t, stream.Send(&nodev1.NodeReport{Workloads: new(nodev1.Workloads)}))
	next, err = stream.Recv()
	must(t, err)
	if len(next.GetAgents()) != 0 {
		t.Errorf("desired agents after removal = %v, want none", next.GetAgents())
	}
	f.CheckDigests()
}

// The fixture's node never acknowledges a state, like one that has just hung.
func TestDeletionIsConfirmedByNodes(t *testing.T) {
	f := newFixture(t, 3)
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	alice := f.manager(0, pki.RoleClient, "alice")
	sess := f.arriveClient(alice, "alice")
	operator := operatorsvc.NewOperatorClient(f.Conn(f.Servers[2], pki.RoleOperator, "root"))
	create := func() *operatorv1.DeleteInterceptRequest {
		i, err := alice.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec("web")})
		must(t, err)
		return &operatorv1.DeleteInterceptRequest{Id: i.GetId()}
	}
	remove := func(ctx context.Context, req *operatorv1.DeleteInterceptRequest) (unconfirmed []string) {
		resp, err := operator.DeleteIntercept(ctx, req)
		must(t, err)
		return resp.GetDisconnectedNodes()
	}
	stream, desired, err := f.sync(f.Servers[1], "node-1", hello("node-1", nil))
	must(t, err)
	acknowledge := func() error {
		return stream.Send(&nodev1.NodeReport{AcceptedRevision: desired.GetFence().GetRevision()})
	}
	must(t, acknowledge())
	req, numbered := create(), metadata.AppendToOutgoingContext(f.ctx, engine.MetaRequest, "boot/1/1")
	// The retry has no time for the whole wait.
	for _, timeout := range []time.Duration{time.Minute, 2 * time.Second} {
		ctx, cancel := context.WithTimeout(numbered, timeout)
		if d := cmp.Diff([]string{"node-1"}, remove(ctx, req)); d != "" {
			t.Errorf("unconfirmed nodes with a timeout of %s (-want +got):\n%s", timeout, d)
		}
		cancel()
	}
	go func() {
		for err := error(nil); err == nil; {
			if desired, err = stream.Recv(); err == nil {
				err = acknowledge()
			}
		}
	}()
	wait.Until(t, "a deletion is confirmed through another server", func() bool { return len(remove(f.ctx, create())) == 0 })
}

func TestNodeSyncErrors(t *testing.T) {
	f := newFixture(t, 1)
	_, first, err := f.sync(f.Servers[0], "node-2", hello("node-2", nil))
	must(t, err)
	fence := func(change func(*nodev1.Fence)) *nodev1.Fence {
		x := proto.CloneOf(first.GetFence())
		change(x)
		return x
	}
	many := make([]*nodev1.Pod, 10_001)
	for i := range many {
		many[i] = new(nodev1.Pod)
	}
	for name, c := range map[string]struct {
		report *nodev1.NodeReport
		code   codes.Code
		reason string
	}{
		"no hello":        {new(nodev1.NodeReport), codes.InvalidArgument, "INVALID_ARGUMENT: must contain a hello"},
		"wrong name":      {hello("node-1", nil), codes.PermissionDenied, "PERMISSION_DENIED: certificate is for"},
		"foreign cluster": {hello("node-2", fence(func(x *nodev1.Fence) { x.ClusterId = "other" })), codes.FailedPrecondition, "FOREIGN_CLUSTER"},
		"future revision": {hello("node-2", fence(func(x *nodev1.Fence) { x.Revision += 1000 })), codes.FailedPrecondition, "REVISION_AHEAD"},
		"too many pods": {&nodev1.NodeReport{
			Hello:     hello("node-2", nil).GetHello(),
			Workloads: &nodev1.Workloads{Workloads: []*nodev1.Workload{{Namespace: "n", Name: "w", Pods: many}}},
		}, codes.InvalidArgument, "TOO_LARGE"},
	} {
		t.Run(name, func(t *testing.T) {
			_, desired, err := f.sync(f.Servers[0], "node-2", c.report)
			if errs.Code(err) != c.code || !errtest.Is(err, c.reason) {
				t.Errorf("got %v, %v (%s %s), want %s %s", desired, err, errs.Code(err), errs.Reason(err), c.code, c.reason)
			}
		})
	}
}

func TestNodeConnectionStatus(t *testing.T) {
	f := newFixture(t, 3)
	op := operatorsvc.NewOperatorClient(f.Conn(f.Servers[2], pki.RoleOperator, "op"))
	connected := func(name string) bool {
		list, err := op.ListNodes(f.ctx, new(operatorv1.ListNodesRequest))
		must(t, err)
		for _, n := range list.GetNodes() {
			if n.GetName() == name {
				return n.GetConnected()
			}
		}
		return false
	}
	stream, _, err := f.sync(f.Servers[1], "node-2", hello("node-2", nil))
	must(t, err)
	wait.Until(t, "node-2 is connected", func() bool { return connected("node-2") })
	must(t, stream.CloseSend())
	wait.Until(t, "node-2 is disconnected", func() bool { return !connected("node-2") })
	if !connected("node-1") {
		t.Error("node-1 is reported as disconnected")
	}
}

func TestUninstallAgents(t *testing.T) {
	f := newFixture(t, 3)
	alice := f.manager(2, pki.RoleOperator, "root")
	sess := f.arriveClient(alice, "root")
	wanted := func(n int) {
		t.Helper()
		for o := range f.desired {
			if len(o.GetAgents()) == n {
				return
			}
		}
	}
	ensured := make(chan error, 1)
	go func() {
		_, err := alice.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: sess, Name: "echo", Namespace: "default"})
		ensured <- err
	}()
	wanted(1)
	node := f.manager(0, pki.RoleNode, "node-1")
	_, err := node.ArriveAsAgent(f.ctx, f.agentInfo())
	must(t, err)
	must(t, <-ensured)
	_, err = alice.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: sess, Agents: []string{"echo", "nope"}})
	if status.Code(err) != codes.NotFound || !strings.Contains(status.Convert(err).Message(), "Workload nope.default not found") {
		t.Errorf("UninstallAgents(unknown workload) = %v, want NotFound", err)
	}
	_, err = alice.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: sess, Agents: []string{"echo"}})
	must(t, err)
	wanted(0)
	_, err = alice.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: sess})
	must(t, err)
	_, err = alice.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: &manager.SessionInfo{SessionId: "unknown"}})
	if status.Code(err) != codes.NotFound {
		t.Errorf("UninstallAgents(unknown session) = %v, want NotFound", err)
	}
}

// Two daemons can pass the check for copies at the same moment. The loser must learn of it.
func TestSupersededControlStreamEnds(t *testing.T) {
	f := newFixture(t, 1)
	first, _, err := f.sync(f.Servers[0], "node-2", hello("node-2", nil))
	must(t, err)
	report := hello("node-2", nil)
	report.Hello.BootId = "another"
	_, _, err = f.sync(f.Servers[0], "node-2", report)
	must(t, err)
	if _, err := first.Recv(); !errtest.Is(err, "FAILED_PRECONDITION: another daemon") {
		t.Errorf("the first stream got %v, want it to end", err)
	}
}

// In a hand-over, the process that is about to retire may register last.
func TestOverwrittenNodeRegistersAgain(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1)
	upgraded := hello("node-2", nil)
	upgraded.Hello.Version = "v2"
	stream, _, err := f.sync(f.Servers[0], "node-2", upgraded)
	must(t, err)
	_, _, err = f.sync(f.Servers[0], "node-2", hello("node-2", nil))
	must(t, err)
	if _, err := stream.Recv(); !errtest.Is(err, "UNAVAILABLE: another process has registered") {
		t.Errorf("the new process's stream got %v, want it to end", err)
	}
}

func TestSandboxesWaitForUpgrade(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1)
	server := f.Servers[0].Server
	report := hello("node-2", nil)
	report.Workloads = &nodev1.Workloads{SandboxedPods: map[string]string{"uid": "kata"}}
	countSandboxes := func() (nodesvc.NodeControl_SyncClient, int) {
		stream, _, err := f.sync(f.Servers[0], "node-2", report)
		must(t, err)
		row, _ := server.State().Root().Node("node-2")
		return stream, len(row.GetSandboxedPods())
	}
	wait.Until(t, "the server has registered", func() bool { return server.State().Root().Len(fsm.TableServers) == 1 })
	must(t, server.AnnounceCommandVersion(f.ctx, 1))
	stream, before := countSandboxes()
	must(t, server.AnnounceCommandVersion(f.ctx, fsm.CommandVersion))
	if _, err := stream.Recv(); !errtest.Is(err, "ACCESS_CHANGED: the servers have been upgraded") {
		t.Errorf("the stream got %v, want it to end", err)
	}
	if _, after := countSandboxes(); before != 0 || after != 1 {
		t.Errorf("the state has %d sandboxed pods during the upgrade and %d after it, want 0 and 1", before, after)
	}
}
