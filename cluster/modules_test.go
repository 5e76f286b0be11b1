//go:build e2e

package cluster_test

import (
	"crypto/ed25519"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/cluster"
	"trivet/cluster/blobs"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/rpc/chunks"
	"trivet/modules"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

func (f *fixture) modulesClient(server *clustertest.Member, role pki.Role, name string) modulesvc.ModulesClient {
	return modulesvc.NewModulesClient(f.Conn(server, role, name))
}

// pushModule pushes a version of exec-snoop to a server.
func (f *fixture) pushModule(server *clustertest.Member, version string) (*modulev1.PushResponse, []byte) {
	f.t.Helper()
	res, raw, err := f.tryPush(server, version)
	must(f.t, err)
	return res, raw
}

func (f *fixture) tryPush(server *clustertest.Member, version string) (*modulev1.PushResponse, []byte, error) {
	f.t.Helper()
	b, err := modules.Bundle("exec-snoop")
	must(f.t, err)
	b.Source = []byte(strings.Replace(string(b.Source), "version: 1.0.0", "version: "+version, 1))
	raw, err := b.Pack()
	must(f.t, err)
	stream, err := f.modulesClient(server, pki.RoleOperator, "root").Push(f.ctx)
	must(f.t, err)
	_, err = chunks.Writer(func(p []byte) error { return stream.Send(&modulev1.PushRequest{Data: p}) }).Write(raw)
	must(f.t, err)
	res, err := stream.CloseAndRecv()
	return res, raw, err
}

// openModuleStream connects as a node's modules process.
func (f *fixture) openModuleStream(server *clustertest.Member, node string, highest *nodev1.Fence) nodesvc.NodeControl_SyncModulesClient {
	f.t.Helper()
	stream, err := nodesvc.NewNodeControlClient(f.Conn(server, pki.RoleNode, node)).SyncModules(f.ctx)
	must(f.t, err)
	must(f.t, stream.Send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Hello{Hello: &nodev1.ModulesHello{Highest: highest}}}))
	return stream
}

// recvAssignment returns the first assignment of exec-snoop that is newer than old, which may be nil. It
// passes all pre-flight checks until then.
func recvAssignment(t *testing.T, s nodesvc.NodeControl_SyncModulesClient, old *nodev1.ModuleAssignment) *nodev1.ModuleAssignment {
	t.Helper()
	for {
		desired, err := s.Recv()
		must(t, err)
		m := desired.GetModules()["exec-snoop"]
		if m.GetAssignment().GetGeneration() > old.GetGeneration() {
			return m.GetAssignment()
		}
		if check := m.GetPreflight(); check != nil {
			must(t, s.Send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Preflight{Preflight: &nodev1.PreflightResult{Rollout: check.GetRollout()}}}))
		}
	}
}

func sendResult(t *testing.T, s nodesvc.NodeControl_SyncModulesClient, a *nodev1.ModuleAssignment, problem string) {
	t.Helper()
	result := &nodev1.ModuleResult{Module: "exec-snoop", Generation: a.GetGeneration(), Problem: problem}
	must(t, s.Send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Result{Result: result}}))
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
	api := f.modulesClient(f.Servers[0], pki.RoleViewer, "eve")
	wait.For(f.t, wait.Timeout, desc, func() error {
		res, err := api.Get(f.ctx, &modulev1.GetRequest{Name: "exec-snoop"})
		if err == nil && !cond(res.GetModule()) {
			err = fmt.Errorf("module = %v", res.GetModule())
		}
		return err
	})
}

// TestModuleLifecycle pushes, deploys and runs a module through three different
// servers.
func TestModuleLifecycle(t *testing.T) {
	f := newFixture(t, 3)
	_, _, err := f.sync(f.Servers[2], "node-1", hello("node-1", nil))
	must(t, err)
	first, raw := f.pushModule(f.Servers[0], "1.0.0")
	if first.GetServers() != 2 || first.GetBundle().GetModule() != "exec-snoop" || first.GetBundle().GetVersion() != "1.0.0" {
		t.Errorf("Push() = %v, want exec-snoop 1.0.0 on a majority", first)
	}
	ops := f.modulesClient(f.Servers[1], pki.RoleOperator, "root")
	_, err = ops.Deploy(f.ctx, &modulev1.DeployRequest{Name: "exec-snoop", Digest: first.GetBundle().GetDigest()})
	must(t, err)

	watch, err := f.modulesClient(f.Servers[0], pki.RoleViewer, "vera").Watch(f.ctx, &modulev1.GetRequest{Name: "exec-snoop"})
	if m := receive(t, watch, err).GetModule(); m.GetDeployed() {
		t.Errorf("the watch begins with %v, want an unfinished rollout", m)
	}

	agent := f.openModuleStream(f.Servers[2], "node-1", nil)
	assignment := recvAssignment(t, agent, nil)
	f.waitForInstance("node-1 STARTING")
	// A Tricorder client that only watches the node must not answer in its place.
	watcher, err := deployersvc.NewModuleDeployerClient(f.Conn(f.Leader(), pki.RoleNode, "node-1")).DeployModule(f.ctx)
	must(t, err)
	must(t, watcher.Send(&deployer.DeployModuleResp{Agent: &deployer.Agent{Id: "a", NodeName: "node-1"}}))
	if req, err := watcher.Recv(); req.GetModule().GetName() != "exec-snoop" || req.GetModule().GetEbpf() != nil {
		t.Errorf("Tricorder request = %v, %v; want only the module's name", req, err)
	}
	got, _, err := modbundle.Receive(f.ctx, f.modulesClient(f.Servers[2], pki.RoleNode, "node-1"), &modulev1.PullRequest{Digest: assignment.GetDigest()})
	if err != nil || modbundle.DigestOf(got) != modbundle.DigestOf(raw) {
		t.Errorf("Receive() = %d bytes, %v; want the pushed bundle", len(got), err)
	}
	sendResult(t, agent, assignment, "")
	counts := &nodev1.ModuleCounts{Module: "exec-snoop", Generation: assignment.GetGeneration()}
	counts.Counts = &modulev1.Counts{Nodes: 1, Events: 7, Rows: 7, Duration: durationpb.New(time.Second)}
	for counts.GetRound() == 0 {
		desired, err := agent.Recv()
		must(t, err)
		counts.Round = desired.GetModules()["exec-snoop"].GetCountsRound()
	}
	must(t, agent.Send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Counts{Counts: counts}}))
	for done := false; !done; {
		done = receive(t, watch, nil).GetModule().GetDeployed()
	}
	f.waitForModule("the wave has the node's counts", func(m *modulev1.Module) bool {
		return m.GetRollout().GetWaves()[0].GetCounts().GetEvents() == 7
	})
	sendResult(t, agent, assignment, "worker exited")
	f.waitForInstance("node-1 FAILED worker exited")

	// A new stream receives the full desired state.
	must(t, agent.CloseSend())
	agent = f.openModuleStream(f.Servers[0], "node-1", nil)
	if again := recvAssignment(t, agent, nil); !proto.Equal(again, assignment) {
		t.Errorf("assignment changed from %+v to %+v on reconnect", assignment, again)
	}
	sendResult(t, agent, assignment, "")
	f.waitForInstance("node-1 RUNNING")

	// With two requests outstanding, the first response must not count for the
	// second.
	second, _ := f.pushModule(f.Servers[2], "2.0.0")
	_, err = ops.Deploy(f.ctx, &modulev1.DeployRequest{
		Name: "exec-snoop", Digest: second.GetBundle().GetDigest(), Strategy: &modulev1.Strategy{SkipPreflight: true},
	})
	must(t, err)
	newer := recvAssignment(t, agent, assignment)
	if newer.GetDigest() != second.GetBundle().GetDigest() {
		t.Errorf("assignment %+v does not supersede %+v", newer, assignment)
	}
	_, err = ops.Undeploy(f.ctx, &modulev1.UndeployRequest{Name: "exec-snoop"})
	must(t, err)
	stop := recvAssignment(t, agent, newer)
	if stop.GetDigest() != "" {
		t.Errorf("assignment = %v, want no bundle", stop)
	}
	sendResult(t, agent, newer, "")
	f.waitForInstance("node-1 STOPPING")
	sendResult(t, agent, stop, "")
	f.waitForInstance("")
	f.CheckDigests()

	if _, err := f.openModuleStream(f.Servers[0], "node-1", &nodev1.Fence{ClusterId: "other"}).Recv(); errs.Reason(err) != "FOREIGN_CLUSTER" {
		t.Errorf("stream with another cluster's fence: %v, want FOREIGN_CLUSTER", err)
	}
}

// A push needs only a majority, and the remaining server fetches the bundle on
// demand.
func TestBundleReplication(t *testing.T) {
	f := newFixture(t, 3)
	down := f.Followers()[0]
	up := f.Leader()
	f.Stop(down)
	pushed, raw := f.pushModule(up, "1.0.0")
	if pushed.GetServers() != 2 {
		t.Errorf("Servers = %d, want 2", pushed.GetServers())
	}
	f.Restart(down)
	digest := pushed.GetBundle().GetDigest()
	for _, server := range f.Servers {
		got, _, err := modbundle.Receive(f.ctx, f.modulesClient(server, pki.RoleNode, "node-1"), &modulev1.PullRequest{Digest: digest})
		if err != nil || len(got) != len(raw) {
			t.Errorf("Receive() from %s = %d bytes, %v; want the pushed bundle", server.Name, len(got), err)
		}
		file := filepath.Join(server.DataDir, "bundles", strings.TrimPrefix(digest, "sha256:"))
		if _, err := os.Stat(file); err != nil {
			t.Errorf("%s did not store the bundle: %v", server.Name, err)
		}
	}
	_, _, err := modbundle.Receive(f.ctx, f.modulesClient(up, pki.RoleNode, "node-1"), &modulev1.PullRequest{Digest: modbundle.DigestOf(nil).String()})
	if errs.Reason(err) != blobs.ReasonMissing {
		t.Errorf("Receive(unknown digest) = %v, want BUNDLE_MISSING", err)
	}
	stream, err := f.modulesClient(up, pki.RoleOperator, "root").Push(f.ctx)
	must(t, err)
	must(t, stream.Send(&modulev1.PushRequest{Data: []byte("nonsense")}))
	if _, err := stream.CloseAndRecv(); errs.Code(err) != codes.InvalidArgument {
		t.Errorf("Push(garbage) = %v, want InvalidArgument", err)
	}
}

func TestPushRequiresTrustedSignature(t *testing.T) {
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
		stream, err := f.modulesClient(f.Servers[0], pki.RoleOperator, "root").Push(f.ctx)
		must(t, err)
		must(t, stream.Send(&modulev1.PushRequest{Data: raw, Signature: signature}))
		return stream.CloseAndRecv()
	}
	for _, signature := range [][]byte{nil, modbundle.Sign(key, modbundle.DigestOf(nil))} {
		if _, err := push(signature); !errtest.Is(err, "PERMISSION_DENIED: is not signed") {
			t.Errorf("Push(signature %x) = %v, want a signature error", signature, err)
		}
		if storesBundle(f.Servers[0], raw) {
			t.Error("the rejected bundle was stored")
		}
	}
	res, err := push(modbundle.Sign(key, modbundle.DigestOf(raw)))
	must(t, err)
	if got := res.GetBundle().GetSigner(); got != modbundle.KeyID(pub) {
		t.Errorf("Signer = %q, want the trusted key", got)
	}
}

// Every server tells the readers of rows which of them have left with a node.
func TestRemovedNodeIsListedForReaders(t *testing.T) {
	f := newFixture(t, 3)
	report := hello("node-2", nil)
	report.Workloads = &nodev1.Workloads{Workloads: []*nodev1.Workload{
		{Namespace: "default", Name: "echo", Kind: "Deployment", Pods: []*nodev1.Pod{{Name: "echo-1", Uid: "uid-1"}}},
		{Namespace: "bank", Name: "ledger", Kind: "Deployment", Pods: []*nodev1.Pod{{Name: "ledger-0", Uid: "uid-2"}}},
	}}
	control, _, err := f.sync(f.Servers[1], "node-2", report)
	must(t, err)
	report = hello("node-3", nil)
	report.Workloads = &nodev1.Workloads{Workloads: []*nodev1.Workload{
		{Namespace: "shop", Name: "web", Kind: "Deployment", Pods: []*nodev1.Pod{{Name: "web-0", Uid: "uid-3"}}},
	}}
	_, _, err = f.sync(f.Servers[1], "node-3", report)
	must(t, err)
	pushed, _ := f.pushModule(f.Servers[0], "1.0.0")
	_, err = f.modulesClient(f.Servers[0], pki.RoleOperator, "root").Deploy(f.ctx, &modulev1.DeployRequest{
		Name: "exec-snoop", Digest: pushed.GetBundle().GetDigest(), Strategy: &modulev1.Strategy{SkipPreflight: true},
	})
	must(t, err)
	recvAssignment(t, f.openModuleStream(f.Servers[1], "node-2", nil), nil)
	operator := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleOperator, "root"))
	for client, namespace := range map[string]string{"alice": "shop", "bob": "bank"} {
		_, err = operator.PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{
			Name: client, Identities: []string{"spiffe://test/client/" + client}, Namespaces: []string{namespace}, AllowObserve: true,
		}})
		must(t, err)
	}
	must(t, control.CloseSend())
	wait.For(t, wait.Timeout, "node-2 is removed", func() error {
		_, err := operator.RemoveNode(f.ctx, &operatorv1.RemoveNodeRequest{Name: "node-2"})
		return err
	})

	for _, c := range []struct {
		role                  pki.Role
		name, namespace, want string
	}{
		{pki.RoleOperator, "root", "", "node-2 [exec-snoop]"},
		{pki.RoleOperator, "root", "default", "node-2 [exec-snoop]"},
		{pki.RoleOperator, "root", "shop", ""},
		{pki.RoleClient, "alice", "", ""},
		{pki.RoleClient, "bob", "bank", "no node runs a pod of bank; those that did have been removed, and their rows with them"},
	} {
		for _, server := range f.Servers {
			api := operatorsvc.NewOperatorClient(f.Conn(server, c.role, c.name))
			wait.For(t, wait.Timeout, "the removed nodes of "+c.name+" in "+c.namespace, func() error {
				res, err := api.ListNodes(f.ctx, &operatorv1.ListNodesRequest{Rows: &operatorv1.RowSelection{Namespace: c.namespace}})
				var got string
				if err != nil {
					got = errs.From(err).Message
				}
				for _, n := range res.GetRemovedNodes() {
					got += fmt.Sprint(n.GetName(), " ", n.GetModules())
				}
				if got != c.want {
					return fmt.Errorf("got %q, want %q", got, c.want)
				}
				return nil
			})
		}
	}
	f.CheckDigests()
}
