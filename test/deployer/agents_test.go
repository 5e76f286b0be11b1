//go:build e2e

package deployer

import (
	"context"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/errtest"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

// TestUpstreamAgents checks that upstream agents receive Tricorder modules with only
// the table's name added, skip other bundles and register under separate node names.
func TestUpstreamAgents(t *testing.T) {
	f := newFixture(t, 3)
	first := tricorderBundle(t, "int count(void *ctx) { return 1; }")
	name := f.deploy(first)
	native, _ := f.runNode(1, "worker", nil)
	upstream := &peersim.ModuleAgent{Node: "worker"}
	kill, _ := f.runAgent(upstream, f.dialUpstream(0))
	f.waitForInstances(name, map[string]string{"upstream:worker": "RUNNING", "worker": "RUNNING"})
	runs := func(text string) {
		t.Helper()
		got, err := proto.Marshal(upstream.Running()[name])
		if err != nil || !strings.Contains(string(got), text) {
			t.Errorf("agent runs %v, %v; want %q", upstream.Running(), err, text)
		}
	}
	want := first.TricorderModule()
	want.Wasm.OutputSchema.Name = "tricorder_module_count_packets"
	if got := upstream.Running()[name]; !proto.Equal(got, want) {
		t.Errorf("agent received %v, want %v", got, want)
	}
	if got, want := native.Running(name), f.push(first).GetDigest(); got != want {
		t.Errorf("trivet node runs %q, want %q", got, want)
	}

	// An upstream agent needs an undeploy before it accepts a new version.
	f.deploy(tricorderBundle(t, "int count(void *ctx) { return 2; }"))
	wait.Until(t, "agent runs the second version", func() bool {
		return strings.Contains(upstream.Running()[name].GetEbpf().GetCode(), "return 2")
	})
	f.waitForInstances(name, map[string]string{"upstream:worker": "RUNNING", "worker": "RUNNING"})

	// A new agent process replaces the first, through another server.
	kill()
	f.runAgent(upstream, f.dialUpstream(2))
	wait.Until(t, "new agent runs the module", func() bool { return len(upstream.Running()) == 1 })
	runs("return 2")
	f.waitForInstances(name, map[string]string{"upstream:worker": "RUNNING", "worker": "RUNNING"})

	// A trivet bundle skips the upstream agent, which fails neither its check nor its wave.
	other := f.deploy(trivetBundle(t))
	f.waitForInstances(other, map[string]string{"upstream:worker": "SKIPPED upstream Tricorder agents run only Tricorder modules", "worker": "RUNNING"})
	f.undeploy(other)
	f.waitForInstances(other, map[string]string{})
	runs("return 2")
}

func TestNodesAreNotTakenOver(t *testing.T) {
	f := newFixture(t, 1)
	name := f.deploy(tricorderBundle(t, "int x;"))
	kill, _ := f.runAgent(&peersim.ModuleAgent{Node: "n"}, f.dialUpstream(0))
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	other := &peersim.ModuleAgent{Node: "n"}
	f.runAgent(other, f.dialFrom("127.0.0.2", f.upstreamAddr(0)))
	wait.Until(t, "second agent is rejected", func() bool { return errtest.Is(other.Broken(), "ALREADY_EXISTS: already has an agent") })
	kill()
	wait.Until(t, "second agent takes over", func() bool { return len(other.Running()) == 1 })
}

func TestRemoveUpstreamNode(t *testing.T) {
	f := newFixture(t, 1)
	name := f.deploy(tricorderBundle(t, "int x;"))
	agent := &peersim.ModuleAgent{Node: "n"}
	kill, _ := f.runAgent(agent, f.dialUpstream(0))
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	remove := func(node string) error {
		_, err := f.operator().RemoveNode(f.ctx, &operatorv1.RemoveNodeRequest{Name: node})
		return err
	}
	if err := remove("upstream:n"); !errtest.Is(err, "FAILED_PRECONDITION: is connected") {
		t.Errorf("RemoveNode(connected) = %v, want FAILED_PRECONDITION: is connected", err)
	}
	if err := remove("n"); !errtest.Is(err, "NOT_FOUND: node") {
		t.Errorf("RemoveNode(unknown) = %v, want NOT_FOUND: node", err)
	}
	kill()
	wait.Until(t, "node is removed", func() bool { return remove("upstream:n") == nil })
	f.waitForInstances(name, map[string]string{})
}

// rawCodec sends bytes without encoding them.
type rawCodec struct{}

func (rawCodec) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(v.([]byte))}, nil
}
func (rawCodec) Unmarshal(mem.BufferSlice, any) error { return nil }
func (rawCodec) Name() string                         { return "proto" }

var _ encoding.CodecV2 = rawCodec{}

// A protocol violation must end only the offending stream.
func TestAgentProtocolErrors(t *testing.T) {
	f := newFixture(t, 1)
	name := f.deploy(tricorderBundle(t, "int x;"))
	good := &peersim.ModuleAgent{Node: "good"}
	f.runAgent(good, f.dialUpstream(0))
	f.waitForInstances(name, map[string]string{"upstream:good": "RUNNING"})

	conn := f.dialUpstream(0)
	agent := &deployer.Agent{Id: "a", PodId: "p", NodeName: "wrong"}
	response := &deployer.DeployModuleResp{ModuleId: "nobody-asked", State: deployer.ModuleInstanceState_SUCCEEDED}
	for _, c := range []struct {
		name, reason string
		messages     []*deployer.DeployModuleResp
	}{
		{"no agent", "INVALID_ARGUMENT: must identify the agent", []*deployer.DeployModuleResp{{}}},
		{"response first", "INVALID_ARGUMENT: must identify the agent", []*deployer.DeployModuleResp{response}},
		{"no node", "INVALID_ARGUMENT: are required", []*deployer.DeployModuleResp{{Agent: &deployer.Agent{Id: "a"}}}},
		{"no agent ID", "INVALID_ARGUMENT: are required", []*deployer.DeployModuleResp{{Agent: &deployer.Agent{NodeName: "wrong"}}}},
		{"invalid node name", "INVALID_ARGUMENT", []*deployer.DeployModuleResp{{Agent: &deployer.Agent{Id: "a", NodeName: "a/b c"}}}},
		{"unsolicited response", "INVALID_ARGUMENT: no request was sent", []*deployer.DeployModuleResp{{Agent: agent}, response}},
	} {
		stream, err := deployersvc.NewModuleDeployerClient(conn).DeployModule(f.ctx)
		must(t, err)
		for _, m := range c.messages {
			must(t, stream.Send(m))
		}
		for err == nil { // skip assignments
			_, err = stream.Recv()
		}
		if !errtest.Is(err, c.reason) {
			t.Errorf("%s: %v, want %s", c.name, err, c.reason)
		}
	}
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
		deployersvc.ModuleDeployer_DeployModule_FullMethodName, grpc.ForceCodecV2(rawCodec{}))
	must(t, err)
	must(t, stream.SendMsg([]byte("\xff\xff\xff")))
	if err := stream.RecvMsg(nil); status.Code(err) != codes.Internal {
		t.Errorf("malformed message: got %v, want Internal", err)
	}

	if err := good.Broken(); err != nil {
		t.Errorf("well-behaved agent lost its stream: %v", err)
	}
	f.undeploy(name)
	wait.Until(t, "well-behaved agent undeploys the module", func() bool { return len(good.Running()) == 0 })
}

// Upstream agents receive no pre-flight request, and a rollout that skips every node
// is rolled back.
func TestUpstreamAgentsSkipPreflight(t *testing.T) {
	f := newFixture(t, 1)
	agent := &peersim.ModuleAgent{Node: "n"}
	f.runAgent(agent, f.dialUpstream(0))
	f.waitForAgents(map[string]string{"upstream:n": "ONLINE"})
	name := f.deploy(tricorderBundle(t, "int x;"))
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	// An upstream agent would have run a pre-flight request as a second module.
	if got := agent.Running(); len(got) != 1 {
		t.Errorf("agent runs %v, want only %s", got, name)
	}
	f.startRollout(tricorderBundle(t, "int x;", `"type": 0`, `"type": 6`), &modulev1.Strategy{SkipPreflight: true})
	f.wantRollback(name, "no connected node can run the module; upstream:n: upstream Tricorder agents cannot attach USDT probes")
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	name = f.startRollout(trivetBundle(t), nil)
	f.wantRollback(name, "run only Tricorder modules")
	f.waitForInstances(name, map[string]string{})
}

func (f *fixture) wantRollback(name, reason string) {
	f.t.Helper()
	if got := f.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK); !strings.Contains(got, reason) {
		f.t.Errorf("rolled back with %q, want %q", got, reason)
	}
}

// The simulated agent crashes, and so fails the test, wherever the upstream agent does.
func TestUpstreamAgentsSurviveServerStop(t *testing.T) {
	f := newFixture(t, 3)
	name := f.deploy(tricorderBundle(t, "int first;"))
	f.registerNode(2, "n", "boot", workloads("default"))
	both, split := &peersim.ModuleAgent{Node: "both"}, &peersim.ModuleAgent{Node: "n"}
	// This agent loses only ReportProcess, which it does not reopen by itself.
	split.Collector = f.dialFrom("127.0.0.1", f.upstreamAddr(1), f.upstreamAddr(2))
	f.runAgent(split, f.dialUpstream(0))
	reports := func() bool {
		got, _ := f.listProcesses(0, "upstream:n")
		return slices.Contains(got, "upstream:n default-0 gone") // which a collector omits
	}
	wait.Until(t, "agent reports processes", reports)
	// Another caller's stream for the node must not hide the loss.
	<-f.startCollector(f.dialFrom("127.0.0.2", f.upstreamAddr(0)), "n").requests
	// Once the first server knows of this agent, it knows of the earlier stream too.
	f.runAgent(both, f.dialFrom("127.0.0.1", f.upstreamAddr(1), f.upstreamAddr(0)))
	f.waitForAgents(map[string]string{"upstream:both": "ONLINE", "upstream:n": "ONLINE"})
	wait.Until(t, "module has started", func() bool { return f.instances(name)["upstream:both"] == "RUNNING" })
	before := both.Running()[name]

	f.Stop(f.Servers[1])
	wait.Until(t, "agent reports processes again", reports)
	f.waitForAgents(map[string]string{"upstream:both": "ONLINE", "upstream:n": "ONLINE"})
	if both.Running()[name] != before {
		t.Error("reconnecting restarted the module")
	}

	// A server that has lost its majority sheds its connections.
	alone := &peersim.ModuleAgent{Node: "alone"}
	f.runAgent(alone, f.dialUpstream(0))
	wait.Until(t, "agent runs the module", func() bool { return len(alone.Running()) == 1 })
	f.Servers[0].Server.Ports().DisconnectAll()
	wait.Until(t, "agent has lost its stream", func() bool { return alone.Broken() != nil })
	f.undeploy(name)
	wait.Until(t, "agent is back", func() bool { return len(alone.Running()) == 0 })
}

// An agent whose node was removed may still run an old version, and would ignore a new one.
func TestForgottenAgentGetsCurrentVersion(t *testing.T) {
	f := newFixture(t, 1)
	name := f.deploy(tricorderBundle(t, "int x;"))
	stream, err := deployersvc.NewModuleDeployerClient(f.dialUpstream(0)).DeployModule(f.ctx)
	must(t, err)
	must(t, stream.Send(&deployer.DeployModuleResp{Agent: &deployer.Agent{Id: "old", NodeName: "n"}}))
	for _, want := range []deployer.DeployModuleReq_DEPLOY_STATUS{deployer.DeployModuleReq_UNDEPLOY, deployer.DeployModuleReq_DEPLOY} {
		if req, err := stream.Recv(); err != nil || req.GetModuleId() != name || req.GetDeploy() != want {
			t.Fatalf("Recv() = %v, %v; want %s", req, err, want)
		}
	}
}
