//go:build linux

package nodeapi

import (
	"fmt"
	"testing"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	_ "trivet/test/kit/strict"
)

const testNode = "spiffe://c/node/n"

// A fixture has the session alice, and the workload shop/web with a pod on the node n.
type fixture struct {
	*fsm.Machine
	t     *testing.T
	index uint64
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{Machine: fsm.New(fsm.Options{}), t: t}
	f.apply(testNode, &commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n", Identity: testNode}}}})
	f.apply("", &commandv1.Command{Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{Info: &commandv1.ClientInfo{Name: "alice"}}}})
	f.apply("", &commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: &commandv1.HoldWorkload{
		SessionId: "alice",
		Workload: &commandv1.WorkloadRow{
			Namespace: "shop", Name: "web", Kind: "Deployment", Kubernetes: &commandv1.KubernetesWorkload{
				Uid: "w", Containers: []*commandv1.Container{{Name: "app", Ports: []*commandv1.ContainerPort{{Name: "http", Port: 8080}}}},
			},
			Pods: []*commandv1.Pod{{Name: "web-0", Uid: "p", Node: "n", Services: []string{"web"}, Containers: []*commandv1.Container{{Name: "app"}}}},
		},
	}}})
	return f
}

func (f *fixture) apply(identity string, cmd *commandv1.Command) {
	f.t.Helper()
	f.index++
	cmd.Version, cmd.Identity, cmd.StampedId = fsm.CommandVersion, identity, "alice"
	results, err := f.Apply(fsm.Position{Index: f.index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
	if err != nil || results[0].GetCode() != commandv1.Code_CODE_OK {
		f.t.Fatalf("%T: %v, %v", cmd.GetOp(), results, err)
	}
}

func (f *fixture) intercept(port int32) {
	f.apply("", &commandv1.Command{Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{
		SessionId: "alice",
		Spec:      &commandv1.InterceptSpec{Name: fmt.Sprint(port), Client: "alice", Namespace: "shop", Workload: "web", Mechanism: "tcp", ContainerPort: port},
	}}})
}

// Kubernetes schedules pods without regard to a node's scope.
func TestInterceptsStayWithinNodeScope(t *testing.T) {
	f := newFixture(t)
	f.intercept(80)
	if got := listIntercepts(f.Root(), "n"); len(got) != 1 {
		t.Errorf("without a scope, the node gets %v, want one intercept", got)
	}

	f.apply("", &commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{
		Uri: testNode, Scope: &commandv1.NodeScope{Namespaces: []string{"other"}},
	}}})
	if got := listIntercepts(f.Root(), "n"); len(got) != 0 {
		t.Errorf("outside its scope, the node gets %v", got)
	}
}
