//go:build linux

package inventory

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/yaml"

	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/kubernetes/feed"
	"trivet/fsm"
	"trivet/internal/kube/kubeapi"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A fixture is an inventory whose objects come from the test, and a state machine.
type fixture struct {
	*fsm.Machine
	t      testing.TB
	inv    *Inventory
	mirror *Mirror

	mu    sync.Mutex
	index uint64
	// written is the size of all commands, in bytes.
	written int
}

func newUnsynced(t testing.TB, apiServer string) *fixture {
	fx := &fixture{Machine: fsm.New(fsm.Options{}), t: t}
	client, err := kubeapi.NewClient(&rest.Config{Host: apiServer})
	fx.must(err)
	feeds, err := feed.NewClient(client)
	fx.must(err)
	fx.inv = New(Config{
		Feeds: feeds, Core: fx, NodeDaemonSet: catalog.Key{Namespace: "shop", Name: "agent"}, Logger: slog.New(slog.DiscardHandler),
		ResolvConf: "search svc.svc.k8s.test svc.k8s.test k8s.test corp.test\nnameserver 10.96.0.10\n",
	})
	fx.mirror = NewMirror(fx.inv, func() bool { return true }, func(node string) bool { return node == "connected" })
	return fx
}

func newFixture(t testing.TB) *fixture {
	fx := newUnsynced(t, "127.0.0.1:1")
	for _, s := range sources {
		fx.inv.replace(s.kind, nil)
		fx.inv.setProblem(s.kind, nil)
	}
	return fx
}

func (fx *fixture) must(err error) {
	fx.t.Helper()
	if err != nil {
		fx.t.Fatal(err)
	}
}

// expect compares the printed form of got with want.
func (fx *fixture) expect(name string, got any, want string) {
	fx.t.Helper()
	if fmt.Sprint(got) != want {
		fx.t.Errorf("%s = %v, want %s", name, got, want)
	}
}

func (fx *fixture) Propose(_ context.Context, identity string, _ *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error) {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	fx.index++
	fx.written += proto.Size(cmd)
	cmd.Version, cmd.Identity, cmd.StampedId = fsm.CommandVersion, identity, fmt.Sprint("id-", fx.index)
	results, err := fx.Apply(fsm.Position{Index: fx.index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
	if err != nil || results[0].GetCode() != commandv1.Code_CODE_OK || proto.Size(cmd) > 2*maxDiffBytes {
		fx.t.Errorf("%T of %d bytes: %v, %v", cmd.GetOp(), proto.Size(cmd), results, err)
		return nil, errors.New("command failed")
	}
	return results[0], fx.Root().Verify()
}

func (fx *fixture) propose(cmd *commandv1.Command) *commandv1.Result {
	res, err := fx.Propose(fx.t.Context(), "", nil, cmd)
	fx.must(err)
	return res
}

// hold uses a workload in a new session and returns the session's ID.
func (fx *fixture) hold(ref string) string {
	info := &commandv1.ClientInfo{Name: "alice", InstallId: "i", Product: "trivet", Version: "2.30.0"}
	session := fx.propose(&commandv1.Command{Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{Info: info}}}).GetSession().GetId()
	fx.must(fx.inv.Hold(fx.t.Context(), session, fx.find(ref)))
	return session
}

func (fx *fixture) find(ref string) *commandv1.WorkloadRow {
	fx.t.Helper()
	target, err := fx.inv.Find("shop", ref)
	fx.must(err)
	return target.Workload
}

// put stores an object in namespace shop, unless it names another. Its UID is KIND-NAME. metadata and fields are YAML.
func (fx *fixture) put(kind, name, metadata, fields string) {
	fx.t.Helper()
	obj := map[string]runtime.Object{
		"Pod": &corev1.Pod{}, "Service": &corev1.Service{}, "Node": &corev1.Node{}, "Job": &batchv1.Job{}, "CronJob": &batchv1.CronJob{},
		"Deployment": &appsv1.Deployment{}, "ReplicaSet": &appsv1.ReplicaSet{}, "StatefulSet": &appsv1.StatefulSet{}, "DaemonSet": &appsv1.DaemonSet{},
		"EndpointSlice": &discoveryv1.EndpointSlice{}, "Ingress": &networkingv1.Ingress{},
		"ServiceCIDR": &networkingv1.ServiceCIDR{}, "Rollout": &unstructured.Unstructured{},
	}[kind]
	fx.must(yaml.UnmarshalStrict(fmt.Appendf(nil, "{kind: %s, metadata: {name: %s, uid: %[1]s-%[2]s, %s}, %s}", kind, name, metadata, fields), obj))
	if kind != kindNode && obj.(metav1.Object).GetNamespace() == "" {
		obj.(metav1.Object).SetNamespace("shop")
	}
	fx.inv.update(id{kind, obj.(metav1.Object).GetNamespace(), name}, trim(kind, obj))
}

func ownedBy(apiVersion, kind, name string) string {
	return fmt.Sprintf(`ownerReferences: [{controller: true, apiVersion: %s, kind: %s, name: %q, uid: "%[2]s-%[3]s"}], `, apiVersion, kind, name)
}

// running returns the fields of a ready pod on node n1.
func running(ip, spec string) string {
	return fmt.Sprintf(`spec: {nodeName: n1, containers: [{name: app}], %s}, status: {podIP: %q, podIPs: [{ip: %[2]q}],
		conditions: [{type: Ready, status: "True"}], containerStatuses: [{name: app, state: {running: {}}}]}`, spec, ip)
}

func describe(w *commandv1.WorkloadRow) string {
	text := w.GetKind() + " " + w.GetName()
	for _, pod := range w.GetPods() {
		text += " " + pod.GetName()
	}
	return text
}
