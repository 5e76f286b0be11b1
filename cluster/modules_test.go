package cluster_test

import (
	"crypto/ed25519"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/cluster"
	"trivet/cluster/api/moduleapi"
	"trivet/cluster/clustertest"
	"trivet/internal/chunks"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/modules"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	"trivet/test/wait"
)

// bundles is the module service of a server, for somebody.
func (f *fixture) bundles(at *clustertest.Member, role pki.Role, name string) modulesvc.ModulesClient {
	return modulesvc.NewModulesClient(f.Conn(at, role, name))
}

// push sends a version of a module to a server.
func (f *fixture) push(at *clustertest.Member, version string) (*modulev1.PushResponse, []byte) {
	f.t.Helper()
	b, err := modules.Bundle("exec-snoop")
	must(f.t, err)
	b.Source = []byte(strings.Replace(string(b.Source), "version: 1.0.0", "version: "+version, 1))
	raw, err := b.Pack()
	must(f.t, err)
	stream, err := f.bundles(at, pki.RoleOperator, "root").Push(f.ctx)
	must(f.t, err)
	_, err = chunks.Writer(func(p []byte) error { return stream.Send(&modulev1.PushRequest{Data: p}) }).Write(raw)
	must(f.t, err)
	res, err := stream.CloseAndRecv()
	must(f.t, err)
	return res, raw
}

// deployer opens an agent's stream.
func (f *fixture) deployer(at *clustertest.Member, node string) deployersvc.ModuleDeployer_DeployModuleClient {
	f.t.Helper()
	stream, err := deployersvc.NewModuleDeployerClient(f.Conn(at, pki.RoleNode, node)).DeployModule(f.ctx)
	must(f.t, err)
	must(f.t, stream.Send(&deployer.DeployModuleResp{Agent: &deployer.Agent{Id: "a", NodeName: node}}))
	return stream
}

// told reads the next order.
func told(t *testing.T, s deployersvc.ModuleDeployer_DeployModuleClient) (*deployer.DeployModuleReq, modbundle.Assignment) {
	t.Helper()
	req, err := s.Recv()
	must(t, err)
	order, ok, err := modbundle.ParseAssignment(req.GetModule().GetEbpf().GetCode())
	if err != nil || !ok && req.GetDeploy() == deployer.DeployModuleReq_DEPLOY {
		t.Fatalf("%v is no order, %v", req, err)
	}
	return req, order
}

func say(t *testing.T, s deployersvc.ModuleDeployer_DeployModuleClient, state deployer.ModuleInstanceState, desc string) {
	t.Helper()
	must(t, s.Send(&deployer.DeployModuleResp{ModuleId: "exec-snoop", State: state, Desc: desc}))
}

// waitForInstance waits until the only instance has the given node, state and
// message. The empty string waits until no instance is left.
func (f *fixture) waitForInstance(want string) {
	f.t.Helper()
	f.waitForModule("instance is "+want, func(m *modulev1.Module) bool {
		got := ""
		for _, i := range m.GetInstances() {
			got = fmt.Sprint(i.GetNode(), " ", strings.TrimPrefix(i.GetState().String(), "INSTANCE_STATE_"), " ", i.GetMessage())
		}
		return strings.TrimSpace(got) == want
	})
}

func (f *fixture) waitForModule(desc string, cond func(*modulev1.Module) bool) {
	f.t.Helper()
	api := f.bundles(f.Servers[0], pki.RoleViewer, "eve")
	wait.For(f.t, wait.Timeout, desc, func() error {
		res, err := api.Get(f.ctx, &modulev1.GetRequest{Name: "exec-snoop"})
		if err == nil && !cond(res.GetModule()) {
			err = fmt.Errorf("module = %v", res.GetModule())
		}
		return err
	})
}

// TestModulesGetToNodes: pushed to one server, deployed by another, run by an agent of a third.
func TestModulesGetToNodes(t *testing.T) {
	f := newFixture(t, 3)
	_, _, err := f.sync(f.Servers[2], "node-1", hello("node-1", nil))
	must(t, err)
	first, raw := f.push(f.Servers[0], "1.0.0")
	if first.GetServers() != 3 || first.GetBundle().GetModule() != "exec-snoop" || first.GetBundle().GetVersion() != "1.0.0" {
		t.Errorf("pushed: %v", first)
	}
	ops := f.bundles(f.Servers[1], pki.RoleOperator, "root")
	_, err = ops.Deploy(f.ctx, &modulev1.DeployRequest{Name: "exec-snoop", Digest: first.GetBundle().GetDigest()})
	must(t, err)

	agent := f.deployer(f.Servers[2], "node-1")
	preflight, _ := told(t, agent)
	must(t, agent.Send(&deployer.DeployModuleResp{ModuleId: preflight.GetModuleId(), State: deployer.ModuleInstanceState_SUCCEEDED}))
	req, order := told(t, agent)
	if req.GetModuleId() != "exec-snoop" || order.Digest.String() != first.GetBundle().GetDigest() || order.Size != int64(len(raw)) {
		t.Errorf("the agent is told %v, %+v", req, order)
	}
	f.waitForInstance("node-1 STARTING")
	got, _, err := modbundle.Receive(f.ctx, f.bundles(f.Servers[2], pki.RoleNode, "node-1"), &modulev1.PullRequest{Digest: order.Digest.String()})
	if err != nil || modbundle.DigestOf(got) != order.Digest {
		t.Errorf("%d bytes were pulled, %v", len(got), err)
	}
	say(t, agent, deployer.ModuleInstanceState_SUCCEEDED, "")
	f.waitForModule("rollout is done", (*modulev1.Module).GetDeployed)
	say(t, agent, deployer.ModuleInstanceState_FAILED, "worker exited")
	f.waitForInstance("node-1 FAILED worker exited")

	// Another server says the same again, because an agent cannot say what it has.
	must(t, agent.CloseSend())
	agent = f.deployer(f.Servers[0], "node-1")
	if _, again := told(t, agent); again != order {
		t.Errorf("it is told %+v, and then %+v", order, again)
	}
	say(t, agent, deployer.ModuleInstanceState_SUCCEEDED, "")
	f.waitForInstance("node-1 RUNNING")

	// Two orders one after the other: the answer to the first is not one to the second.
	second, _ := f.push(f.Servers[2], "2.0.0")
	_, err = ops.Deploy(f.ctx, &modulev1.DeployRequest{Name: "exec-snoop", Digest: second.GetBundle().GetDigest(), Strategy: &modulev1.Strategy{SkipPreflight: true}})
	must(t, err)
	_, newer := told(t, agent)
	if !order.Before(newer) || newer.Digest == order.Digest {
		t.Errorf("%+v comes after %+v", newer, order)
	}
	_, err = ops.Undeploy(f.ctx, &modulev1.UndeployRequest{Name: "exec-snoop"})
	must(t, err)
	if req, _ := told(t, agent); req.GetDeploy() != deployer.DeployModuleReq_UNDEPLOY {
		t.Errorf("it is told %v", req)
	}
	say(t, agent, deployer.ModuleInstanceState_SUCCEEDED, "") // that it runs
	f.waitForInstance("node-1 STOPPING")
	say(t, agent, deployer.ModuleInstanceState_SUCCEEDED, "") // that it does not
	f.waitForInstance("")
	f.CheckDigests()
}

// TestBundlesAreOnAMajority before a push is acknowledged, and found by servers that lack them.
func TestBundlesAreOnAMajority(t *testing.T) {
	f := newFixture(t, 3)
	down := f.Followers()[0]
	up := f.Leader()
	f.Stop(down)
	pushed, raw := f.push(up, "1.0.0")
	if pushed.GetServers() != 2 {
		t.Errorf("%d servers have it", pushed.GetServers())
	}
	f.Restart(down)
	digest := pushed.GetBundle().GetDigest()
	for _, at := range f.Servers {
		got, _, err := modbundle.Receive(f.ctx, f.bundles(at, pki.RoleNode, "node-1"), &modulev1.PullRequest{Digest: digest})
		if err != nil || len(got) != len(raw) {
			t.Errorf("%s sends %d bytes, %v", at.Name, len(got), err)
		}
		file := filepath.Join(at.DataDir, "bundles", strings.TrimPrefix(digest, "sha256:"))
		if _, err := os.Stat(file); err != nil {
			t.Errorf("%s has not kept it: %v", at.Name, err)
		}
	}
	_, _, err := modbundle.Receive(f.ctx, f.bundles(up, pki.RoleNode, "node-1"), &modulev1.PullRequest{Digest: modbundle.DigestOf(nil).String()})
	if errs.Reason(err) != moduleapi.ReasonMissing {
		t.Errorf("one that nobody has: %v", err)
	}
	stream, err := f.bundles(up, pki.RoleOperator, "root").Push(f.ctx)
	must(t, err)
	must(t, stream.Send(&modulev1.PushRequest{Data: []byte("nonsense")}))
	if _, err := stream.CloseAndRecv(); errs.Code(err) != codes.InvalidArgument {
		t.Errorf("nonsense: %v", err)
	}
}

// TestOnlySignedBundlesAreTaken, unless the servers' configuration says otherwise.
func TestOnlySignedBundlesAreTaken(t *testing.T) {
	private, public, err := modbundle.NewKey()
	must(t, err)
	key, err := modbundle.ParsePrivateKey(private)
	must(t, err)
	pub, err := modbundle.ParsePublicKey(public)
	must(t, err)
	f := newFixture(t, 1, func(c *cluster.Config) { c.Trust = modbundle.Trust{Keys: []ed25519.PublicKey{pub}} })
	b, err := modules.Bundle("exec-snoop")
	must(t, err)
	raw, err := b.Pack()
	must(t, err)
	push := func(signature []byte) (*modulev1.PushResponse, error) {
		stream, err := f.bundles(f.Servers[0], pki.RoleOperator, "root").Push(f.ctx)
		must(t, err)
		must(t, stream.Send(&modulev1.PushRequest{Data: raw, Signature: signature}))
		return stream.CloseAndRecv()
	}
	for _, signature := range [][]byte{nil, modbundle.Sign(key, modbundle.DigestOf(nil))} {
		if _, err := push(signature); errs.Reason(err) != modbundle.ReasonSignature {
			t.Errorf("signature %x: %v", signature, err)
		}
	}
	res, err := push(modbundle.Sign(key, modbundle.DigestOf(raw)))
	must(t, err)
	if got := res.GetBundle().GetSigner(); got != modbundle.KeyID(pub) {
		t.Errorf("the signer is %q", got)
	}
}
