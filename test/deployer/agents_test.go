package deployer

import (
	"bytes"
	"context"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/peersim"
	"trivet/test/wait"
)

// TestPublishedAgents get published modules as they are, refuse others aloud, and are nodes of their
// own kind.
func TestPublishedAgents(t *testing.T) {
	r := newRig(t, 3)
	first := published(t, "int count(void *ctx) { return 1; }")
	name := r.deploy(first)
	r.node(1, "worker", "boot", nil)
	own := &peersim.ModuleAgent{Node: "worker", Replaces: true}
	r.run(own, r.Conn(r.Servers[1], pki.RoleNode, "worker"))
	stock := &peersim.ModuleAgent{Node: "worker", Behaviour: compile}
	kill, _ := r.run(stock, r.plain(0))
	r.await(name, map[string]string{"compat:worker": "RUNNING", "worker": "RUNNING"})
	runs := func(text string) {
		t.Helper()
		got, err := proto.Marshal(stock.Running()[name])
		if err != nil || !strings.Contains(string(got), text) {
			t.Errorf("the agent runs %v, %v; want %q", stock.Running(), err, text)
		}
	}
	if got, err := proto.Marshal(stock.Running()[name]); err != nil || !bytes.Equal(got, first.Tricorder) {
		t.Errorf("the agent got other bytes: %v, %v", stock.Running()[name], err)
	}
	if code := own.Running()[name].GetEbpf().GetCode(); !strings.HasPrefix(code, "#error") {
		t.Errorf("a node of trivet is told %q", code)
	}

	// It would keep the version that it knows under this id.
	r.deploy(published(t, "int count(void *ctx) { return 2; }"))
	wait.Until(t, "it runs the second version", func() bool {
		return strings.Contains(stock.Running()[name].GetEbpf().GetCode(), "return 2")
	})
	r.await(name, map[string]string{"compat:worker": "RUNNING", "worker": "RUNNING"})

	// Another process on the same node, on another server, takes the place of the first.
	kill()
	r.run(stock, r.plain(2))
	wait.Until(t, "it runs again", func() bool { return len(stock.Running()) == 1 })
	runs("return 2")
	r.await(name, map[string]string{"compat:worker": "RUNNING", "worker": "RUNNING"})

	// What is made for our nodes fails, and goes although the agent has never had it.
	other := r.startRollout(ours(t), &modulev1.Strategy{FailureThreshold: 50})
	r.await(other, map[string]string{"compat:worker": `FAILED #error "this module is a trivet bundle, which this agent cannot run"`, "worker": "RUNNING"})
	r.undeploy(other)
	r.await(other, map[string]string{})
	runs("return 2")
}

// TestNodesAreNotTakenOver from another address while their agent is connected.
func TestNodesAreNotTakenOver(t *testing.T) {
	r := newRig(t, 1)
	name := r.deploy(published(t, "int x;"))
	kill, _ := r.run(&peersim.ModuleAgent{Node: "n"}, r.plain(0))
	r.await(name, map[string]string{"compat:n": "RUNNING"})
	elsewhere := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	conn, err := grpc.NewClient("passthrough:///"+r.Servers[0].Server.Ports().Compat.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) { return elsewhere.DialContext(ctx, "tcp", to) }))
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	other := &peersim.ModuleAgent{Node: "n"}
	r.run(other, conn)
	wait.Until(t, "the other agent is refused", func() bool { return errs.Reason(other.Broken()) == "NODE_TAKEN" })
	kill()
	wait.Until(t, "the other agent takes the place", func() bool { return len(other.Running()) == 1 })
}

// TestPublishedNodesAreForgotten by hand, when they are gone.
func TestPublishedNodesAreForgotten(t *testing.T) {
	r := newRig(t, 1)
	name := r.deploy(published(t, "int x;"))
	agent := &peersim.ModuleAgent{Node: "n"}
	kill, _ := r.run(agent, r.plain(0))
	r.await(name, map[string]string{"compat:n": "RUNNING"})
	remove := func(node string) string {
		_, err := r.operator().RemoveNode(r.ctx, &operatorv1.RemoveNodeRequest{Name: node})
		return errs.Reason(err)
	}
	if got := remove("compat:n"); got != "NODE_CONNECTED" {
		t.Errorf("a connected node: %s", got)
	}
	if got := remove("n"); got != "NODE_NOT_FOUND" {
		t.Errorf("no node: %s", got)
	}
	kill()
	wait.Until(t, "the node is forgotten", func() bool { return remove("compat:n") == "" })
	r.await(name, map[string]string{})
}

// raw sends bytes as they are.
type raw struct{}

func (raw) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(v.([]byte))}, nil
}
func (raw) Unmarshal(mem.BufferSlice, any) error { return nil }
func (raw) Name() string                         { return "proto" }

var _ encoding.CodecV2 = raw{}

// TestAgentsThatAreWrong are told so, and nobody else notices.
func TestAgentsThatAreWrong(t *testing.T) {
	r := newRig(t, 1)
	name := r.deploy(published(t, "int x;"))
	good := &peersim.ModuleAgent{Node: "good"}
	r.run(good, r.plain(0))
	r.await(name, map[string]string{"compat:good": "RUNNING"})

	conn := r.plain(0)
	who := &deployer.Agent{Id: "a", PodId: "p", NodeName: "wrong"}
	answer := &deployer.DeployModuleResp{ModuleId: "nobody-asked", State: deployer.ModuleInstanceState_SUCCEEDED}
	for _, c := range []struct {
		name, reason string
		says         []*deployer.DeployModuleResp
	}{
		{"no agent", "MISSING_FIELD", []*deployer.DeployModuleResp{{}}},
		{"an answer first", "MISSING_FIELD", []*deployer.DeployModuleResp{answer}},
		{"no node", "MISSING_FIELD", []*deployer.DeployModuleResp{{Agent: &deployer.Agent{Id: "a"}}}},
		{"no process", "MISSING_FIELD", []*deployer.DeployModuleResp{{Agent: &deployer.Agent{NodeName: "wrong"}}}},
		{"a node that can be none", "INVALID_ARGUMENT", []*deployer.DeployModuleResp{{Agent: &deployer.Agent{Id: "a", NodeName: "a/b c"}}}},
		{"an answer to nothing", "NOT_ASKED", []*deployer.DeployModuleResp{{Agent: who}, answer}},
	} {
		stream, err := deployersvc.NewModuleDeployerClient(conn).DeployModule(r.ctx)
		must(t, err)
		for _, m := range c.says {
			must(t, stream.Send(m))
		}
		for err == nil { // it may be told what to run meanwhile
			_, err = stream.Recv()
		}
		if errs.Reason(err) != c.reason {
			t.Errorf("%s: %v, want %s", c.name, err, c.reason)
		}
	}
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
		deployersvc.ModuleDeployer_DeployModule_FullMethodName, grpc.ForceCodecV2(raw{}))
	must(t, err)
	must(t, stream.SendMsg([]byte("\xff\xff\xff")))
	if err := stream.RecvMsg(nil); status.Code(err) != codes.Internal {
		t.Errorf("garbage: %v", err)
	}

	if err := good.Broken(); err != nil {
		t.Errorf("an agent that did nothing wrong lost its stream: %v", err)
	}
	r.undeploy(name)
	wait.Until(t, "it is still told", func() bool { return len(good.Running()) == 0 })
}

// TestRolloutsReachPublishedAgents: that they could run a published module, and not one of trivet, is
// known before anything changes.
func TestRolloutsReachPublishedAgents(t *testing.T) {
	r := newRig(t, 1)
	agent := &peersim.ModuleAgent{Node: "n", Behaviour: compile}
	r.run(agent, r.plain(0))
	wait.Until(t, "the node is known", func() bool {
		nodes, err := r.operator().ListNodes(r.ctx, new(operatorv1.ListNodesRequest))
		must(t, err)
		return len(nodes.GetNodes()) == 1
	})
	name := r.deploy(published(t, "int x;"))
	r.await(name, map[string]string{"compat:n": "RUNNING"})
	name = r.startRollout(ours(t), nil)
	r.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK)
	r.await(name, map[string]string{})
}
