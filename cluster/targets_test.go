//go:build e2e

package cluster_test

import (
	"cmp"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"

	"k8s.io/client-go/rest"
	"sigs.k8s.io/yaml"

	"trivet/cluster"
	"trivet/cluster/auth/grants"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	"trivet/proto/telepresence/manager"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/test/kit/wait"
)

// apiVersions has the kinds that a server requires of the API server.
var apiVersions = map[string]string{
	"Pod": "v1", "Service": "v1", "Node": "v1", "Job": "batch/v1", "CronJob": "batch/v1",
	"Deployment": "apps/v1", "ReplicaSet": "apps/v1", "StatefulSet": "apps/v1", "DaemonSet": "apps/v1", "EndpointSlice": "discovery.k8s.io/v1",
}

// A kubeFixture is a server whose API server has only the objects that the test puts there.
type kubeFixture struct {
	*fixture

	mu      sync.Mutex
	events  map[string][]string // guarded by mu; watch events by kind
	changed chan struct{}       // guarded by mu; closed and replaced with every event
}

func newKubeFixture(t *testing.T) *kubeFixture {
	k := &kubeFixture{events: map[string][]string{}, changed: make(chan struct{})}
	api := httptest.NewServer(k)
	t.Cleanup(api.Close)
	client, err := kubeapi.NewClient(&rest.Config{Host: api.URL})
	must(t, err)
	k.fixture = newFixture(t, 1, func(c *cluster.Config) { c.Kubernetes = &cluster.Kubernetes{Client: client, Namespace: "trivet"} })
	k.send("ADDED", "Node", "node-1", "", "")
	return k
}

// ServeHTTP lists nothing, and sends every watch all events so far.
func (k *kubeFixture) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var kind string
	for known := range apiVersions {
		if strings.ToLower(known)+"s" == path.Base(r.URL.Path) {
			kind = known
		}
	}
	w.Header().Set("Content-Type", "application/json")
	if kind == "" {
		w.WriteHeader(http.StatusNotFound)
		return
	}
	if r.FormValue("watch") == "" {
		_, _ = fmt.Fprintf(w, `{"apiVersion": %q, "kind": "%sList"}`, apiVersions[kind], kind)
		return
	}
	for sent := 0; r.Context().Err() == nil; {
		k.mu.Lock()
		events, changed := k.events[kind][sent:], k.changed
		k.mu.Unlock()
		_, _ = fmt.Fprint(w, strings.Join(events, ""))
		w.(http.Flusher).Flush()
		sent += len(events)
		select {
		case <-changed:
		case <-r.Context().Done():
		}
	}
}

// send emits an event for an object whose UID is its name. metadata and fields are YAML.
func (k *kubeFixture) send(event, kind, name, metadata, fields string) {
	if kind != "Node" {
		metadata = "namespace: default, " + metadata
	}
	data, err := yaml.YAMLToJSON(fmt.Appendf(nil, "{type: %s, object: {apiVersion: %s, kind: %s, metadata: {name: %s, uid: %[4]s, %s}, %s}}",
		event, apiVersions[kind], kind, name, metadata, fields))
	must(k.t, err)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.events[kind] = append(k.events[kind], string(data)+"\n")
	close(k.changed)
	k.changed = make(chan struct{})
}

// addSet adds a StatefulSet with the label app=web and ready pods. Its port "http" has the given number.
func (k *kubeFixture) addSet(name string, replicas, port int) {
	containers := fmt.Sprintf(`containers: [{name: istio-proxy}, {name: app, ports: [{name: http, containerPort: %d}],
		env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]}]`, port)
	k.send("ADDED", "StatefulSet", name, "",
		fmt.Sprintf("spec: {replicas: %d, template: {metadata: {labels: {app: web, set: %s}}, spec: {%s}}}", replicas, name, containers))
	for i := range replicas {
		k.send("ADDED", "Pod", fmt.Sprint(name, "-", i),
			fmt.Sprintf("labels: {app: web, set: %s}, "+
				"ownerReferences: [{controller: true, apiVersion: apps/v1, kind: StatefulSet, name: %[1]s, uid: %[1]s}]", name),
			"spec: {nodeName: node-1, "+containers+`}, status: {podIP: 10.0.0.5, conditions: [{type: Ready, status: "True"}],
			containerStatuses: [{name: app, containerID: x, state: {running: {}}}]}`)
	}
	if replicas > 0 {
		k.awaitGrants(fmt.Sprint("pod/", name, "-", replicas-1), "connect")
	}
}

// awaitGrants returns the first response for alice that has a pod.
func (k *kubeFixture) awaitGrants(ref string, verbs ...string) *carrierv1.WatchPodGrantsResponse {
	k.t.Helper()
	api := carriersvc.NewCarriersClient(k.Conn(k.Servers[0], pki.RoleClient, "alice"))
	stream, err := api.WatchPodGrants(k.ctx, &carrierv1.WatchPodGrantsRequest{Workload: &carrierv1.Workload{Namespace: "default", Name: ref}, Verbs: verbs})
	must(k.t, err)
	for {
		resp, err := stream.Recv()
		must(k.t, err)
		if len(resp.GetPods()) > 0 {
			return resp
		}
	}
}

// acceptAt starts the agent of a StatefulSet's pod, which accepts an intercept.
func (k *kubeFixture) acceptAt(pod, id string) (agentSession string) {
	k.t.Helper()
	api := nodesvc.NewNodeControlClient(k.Conn(k.Servers[0], pki.RoleNode, "node-1"))
	stream, err := api.ServeAgent(k.ctx)
	must(k.t, err)
	agent := &nodev1.Agent{Namespace: "default", Workload: pod[:strings.LastIndex(pod, "-")], PodName: pod, PodUid: pod, PodIp: "10.0.0.5"}
	must(k.t, stream.Send(&nodev1.AgentReport{Agent: agent}))
	session, err := stream.Recv()
	must(k.t, err)
	review := accept(id)
	review.SessionId = session.GetId()
	must(k.t, errOf(api.ReviewIntercept(k.ctx, review)))
	return session.GetId()
}

func (k *kubeFixture) operator() operatorsvc.OperatorClient {
	return operatorsvc.NewOperatorClient(k.Conn(k.Servers[0], pki.RoleOperator, "admin"))
}

func (k *kubeFixture) listIntercepts(ref string) *operatorv1.ListInterceptsResponse {
	k.t.Helper()
	resp, err := k.operator().ListIntercepts(k.ctx, &operatorv1.ListInterceptsRequest{Namespace: "default", Workload: ref})
	must(k.t, err)
	return resp
}

func onWorkload(ref string) func(*sessionv1.CreateInterceptRequest) {
	return func(r *sessionv1.CreateInterceptRequest) { r.Workload = ref }
}

func warnsOf(text string) func(*sessionv1.Intercept) bool {
	return func(i *sessionv1.Intercept) bool { return strings.Contains(fmt.Sprint(i.GetWarnings()), text) }
}

func TestInterceptOfOnePod(t *testing.T) {
	k := newKubeFixture(t)
	k.addSet("kv", 2, 6379)
	if pods := k.awaitGrants("pod/kv-1", "connect").GetPods(); len(pods) != 1 || pods[0].GetName() != "kv-1" || pods[0].GetDefaultContainer() != "app" {
		t.Errorf("granted pods = %v, want container app of kv-1", pods)
	}
	first, second := k.openSession(k.Servers[0]), k.openSession(k.Servers[0])
	stream := first.watch()
	created, err := first.create(onWorkload("pod/kv-1"))
	must(t, err)
	for _, ref := range []string{"kv", "pod/kv-1"} {
		if _, err := second.create(onWorkload(ref)); errs.Reason(err) != fsm.ReasonInterceptConflict {
			t.Errorf("intercept of %s = %v, want a conflict", ref, err)
		}
	}
	must(t, errOf(second.create(onWorkload("pod/kv-0"))))
	k.awaitDesired(func(all []*nodev1.Intercept) bool {
		return len(all) == 2 && strings.Join(all[0].GetOnlyPods(), ",") != strings.Join(all[1].GetOnlyPods(), ",")
	})

	if all := k.listIntercepts("kv").GetIntercepts(); len(all) != 2 || all[0].GetOnlyPod() == all[1].GetOnlyPod() {
		t.Errorf("intercepts of the workload = %v, want one for each pod", all)
	}
	if all := k.listIntercepts("pod/kv-1").GetIntercepts(); len(all) != 1 {
		t.Errorf("intercepts of kv-1 = %v, want one", all)
	}

	k.acceptAt("kv-0", created.GetId())
	if row, _ := k.Servers[0].Server.Root().Intercept(created.GetId()); row.GetPodName() != "" {
		t.Errorf("pod %s accepted the intercept of kv-1", row.GetPodName())
	}
	k.acceptAt("kv-1", created.GetId())
	first.await(stream, inState(sessionv1.Intercept_STATE_ACTIVE))
	k.send("DELETED", "Pod", "kv-1", "", "")
	first.await(stream, inState(sessionv1.Intercept_STATE_NO_PODS))
	k.addSet("kv", 2, 6379)
	first.await(stream, inState(sessionv1.Intercept_STATE_WAITING))
	k.acceptAt("kv-1", created.GetId())
	first.await(stream, inState(sessionv1.Intercept_STATE_ACTIVE))
}

func TestInterceptOfWholeService(t *testing.T) {
	k := newKubeFixture(t)
	k.send("ADDED", "Service", "web", "", "spec: {selector: {app: web}, ports: [{port: 80, protocol: TCP, targetPort: http}]}")
	k.addSet("stable", 1, 8080)
	s := k.openSession(k.Servers[0])
	stream := s.watch()
	created, err := s.create(onWorkload("svc/web"))
	must(t, err)
	k.acceptAt("stable-0", created.GetId())
	s.await(stream, inState(sessionv1.Intercept_STATE_ACTIVE))

	k.addSet("canary", 1, 8081)
	child := created.GetId() + "@canary"
	s.await(stream, func(i *sessionv1.Intercept) bool {
		return i.GetState() == sessionv1.Intercept_STATE_PARTIAL && slices.Equal(i.GetPorts()[0].GetOtherIds(), []string{child})
	})
	k.awaitDesired(func(all []*nodev1.Intercept) bool {
		return len(all) == 2 && all[1].GetWorkload() == "canary" && all[1].GetPort() == 8081 && all[1].GetTargetPort() == 9090
	})
	k.acceptAt("canary-0", child)
	s.await(stream, func(i *sessionv1.Intercept) bool {
		return i.GetState() == sessionv1.Intercept_STATE_ACTIVE && len(i.GetPods()) == 2
	})
	if all := k.listIntercepts("").GetIntercepts(); len(all) != 1 || !slices.Equal(all[0].GetOtherWorkloads(), []string{"canary"}) {
		t.Errorf("intercepts = %v, want one that also covers the canary", all)
	}
	if routes := k.listIntercepts("svc/web"); len(routes.GetIntercepts()) != 2 || len(routes.GetWorkloads()) != 2 {
		t.Errorf("routes of the Service = %v, want those of both workloads", routes)
	}
	listed, err := k.operator().ListWorkloads(k.ctx, new(operatorv1.ListWorkloadsRequest))
	if all := listed.GetWorkloads(); len(all) != 2 || len(all[0].GetInterceptedBy()) != 1 || len(all[1].GetInterceptedBy()) != 1 {
		t.Errorf("workloads = %v, %v; want both marked as intercepted", all, err)
	}
	one, err := k.operator().ListWorkloads(k.ctx, &operatorv1.ListWorkloadsRequest{Name: "canary"})
	if all := one.GetWorkloads(); len(all) != 1 || len(all[0].GetPodDetails()) != 1 || all[0].GetPodDetails()[0].GetName() != "canary-0" {
		t.Errorf("workloads named canary = %v, %v; want one with its pod", all, err)
	}
	must(t, errOf(s.api.DeleteIntercept(k.ctx, &sessionv1.DeleteInterceptRequest{SessionId: s.id, Name: "web"})))
	k.awaitDesired(func(all []*nodev1.Intercept) bool { return len(all) == 0 })
	must(t, k.Servers[0].Server.Root().Verify())

	// A colleague who names one workload is told of the other, and keeps it from the Service's intercept.
	named, err := k.openSession(k.Servers[0]).create(onWorkload("stable"))
	if !warnsOf("svc/web also sends requests to canary")(named) {
		t.Errorf("intercept of one workload = %v, %v; want a warning", named, err)
	}
	must(t, errOf(s.create(onWorkload("svc/web"))))
	s.await(stream, warnsOf("sends to workload stable are not intercepted: conflicts"))
}

// The intercept has only a child row on the workload of this tunnel.
func TestTunnelOfAnotherBackendIsRevoked(t *testing.T) {
	k := newKubeFixture(t)
	k.grant("alice", "default")
	k.send("ADDED", "Service", "web", "", "spec: {selector: {app: web}, ports: [{port: 80, protocol: TCP, targetPort: http}]}")
	k.addSet("stable", 1, 8080)
	s := k.openSession(k.Servers[0])
	stream := s.watch()
	created, err := s.create(onWorkload("svc/web"))
	must(t, err)
	k.addSet("canary", 1, 8080)
	s.await(stream, func(i *sessionv1.Intercept) bool { return len(i.GetPorts()[0].GetOtherIds()) == 1 })
	agent := &manager.SessionInfo{SessionId: k.acceptAt("canary-0", created.GetId()+"@canary")}
	alice, node := k.manager(0, pki.RoleClient, "alice"), k.manager(0, pki.RoleNode, "node-1")
	inbound := k.connect(node, alice, agent, &manager.SessionInfo{SessionId: s.id}, "127.0.0.1:9090", s.id)

	k.grant("alice", "team-a")
	if err := finalError(inbound); errs.Reason(err) != grants.ReasonNoPolicy {
		t.Errorf("the tunnel ended with %v, want a denial", err)
	}
}

func TestUncoveredWorkloadsAreNamed(t *testing.T) {
	k := newKubeFixture(t)
	k.send("ADDED", "Service", "web", "", "spec: {selector: {app: web}, ports: [{port: 80, protocol: TCP, targetPort: http}]}")
	for i := range 40 {
		k.addSet(fmt.Sprint("web-", 10+i), 1, 8080)
	}
	k.awaitGrants("web-49", "connect")
	s := k.openSession(k.Servers[0])
	stream := s.watch()
	must(t, errOf(s.create(onWorkload("svc/web"))))
	s.await(stream, warnsOf("web-49 are not intercepted"))
}

// A StatefulSet usually has a headless Service of its own, besides the one that callers use.
func TestEveryServiceOfPortIsChecked(t *testing.T) {
	k := newKubeFixture(t)
	const ports = "ports: [{port: 80, protocol: TCP, targetPort: http}]"
	k.send("ADDED", "Service", "kv", "", "spec: {selector: {set: kv}, "+ports+"}")
	k.send("ADDED", "Service", "web", "", "spec: {selector: {app: web}, "+ports+"}")
	k.addSet("kv", 1, 8080)
	k.addSet("canary", 1, 8080)
	k.awaitGrants("svc/web", "connect")
	s := k.openSession(k.Servers[0])
	created, err := s.create(onWorkload("kv"))
	if !warnsOf("svc/web also sends requests to canary")(created) {
		t.Errorf("intercept = %v, %v; want a warning about the canary", created, err)
	}
	created, err = s.create(onWorkload("pod/canary-0"), func(r *sessionv1.CreateInterceptRequest) { r.Name = "pod" })
	must(t, err)
	if got := created.GetPorts()[0].GetAddress(); got != "10.0.0.5:8080" {
		t.Errorf("address of an intercept of one pod = %s, want the pod's", got)
	}
	created, err = s.create(onWorkload("kv"), func(r *sessionv1.CreateInterceptRequest) {
		r.Name, r.Ports, r.Container = "queue", nil, "app"
		r.Filter = &sessionv1.HttpFilter{Headers: map[string]string{"x-dev": "me"}}
	})
	if err != nil || warnsOf("is paused")(created) {
		t.Errorf("filter without a port = %v, %v; want no word of a paused container", created, err)
	}
}

func TestRoutedPortsAnnotation(t *testing.T) {
	k := newKubeFixture(t)
	k.send("ADDED", "Pod", "web", `annotations: {trivet.dev/routed-ports: "8080,htp"}`,
		`spec: {nodeName: node-1, containers: [{name: app, ports: [{containerPort: 8080}]}]}, status: {podIP: 10.0.0.5}`)
	wait.Until(t, "agents for the unused workload", func() bool {
		row, _ := k.Servers[0].Server.Root().Workload("default", "web")
		return row.GetAgentWanted()
	})
	created, err := k.openSession(k.Servers[0]).create(onWorkload("web"))
	if !warnsOf("of the annotation trivet.dev/routed-ports is ignored")(created) {
		t.Errorf("intercept = %v, %v; want a warning about the annotation", created, err)
	}
}

func TestBorrowedNetworkLastsUntilPodRuns(t *testing.T) {
	k := newKubeFixture(t)
	k.addSet("idle", 0, 8080)
	k.addSet("other", 1, 8080)
	k.awaitGrants("idle", "connect", "env")
	stream, err := carriersvc.NewCarriersClient(k.Conn(k.Servers[0], pki.RoleClient, "alice")).WatchPodGrants(k.ctx,
		&carrierv1.WatchPodGrantsRequest{Workload: &carrierv1.Workload{Namespace: "default", Name: "idle"}, Verbs: []string{"connect", "env"}})
	must(t, err)
	resp, err := stream.Recv()
	if want := "kubectl scale statefulset/idle -n default --replicas 1"; resp.GetStartCommand() != want {
		t.Fatalf("grants = %v, %v; want the command %s", resp, err, want)
	}
	k.send("MODIFIED", "StatefulSet", "idle", "", "spec: {replicas: 1, template: {spec: {containers: [{name: app}]}}}")
	for resp.GetStartCommand() != "" {
		resp, err = stream.Recv()
		must(t, err)
	}
	if resp.GetSubstituteWorkload() != "other" {
		t.Errorf("grants while the first pod is pending = %v, want the borrowed pod", resp)
	}
}

func TestWorkloadWithoutReplicas(t *testing.T) {
	k := newKubeFixture(t)
	k.addSet("idle", 0, 8080)
	k.addSet("other", 1, 8080)
	resp := k.awaitGrants("idle", "connect", "env", "files")
	if declared := resp.GetDeclared(); resp.GetSubstituteWorkload() != "other" || len(declared) != 2 || declared[1].GetVariables()[0].GetValue() != "node-1" {
		t.Fatalf("grants = %v, want a pod of the other workload and the template's variables", resp)
	}
	node := carriersvc.NewCarriersClient(k.Conn(k.Servers[0], pki.RoleNode, "node-1"))
	_, err := node.AdmitPodStream(k.ctx, &carrierv1.AdmitPodStreamRequest{Stream: &carrierv1.PodStream{
		Grant: resp.GetPods()[0].GetGrant(), Action: &carrierv1.PodStream_Environment{Environment: new(carrierv1.PodContainer)},
	}})
	if err == nil {
		t.Error("the grant reveals the environment of the pod that lends its network")
	}
	created, err := k.openSession(k.Servers[0]).create(onWorkload("idle"))
	if created.GetState() != sessionv1.Intercept_STATE_NO_PODS || !created.GetNoReplicas() {
		t.Errorf("intercept = %v, %v; want one that waits for replicas", created, err)
	}
}

func TestReplacementChoosesContainer(t *testing.T) {
	k := newKubeFixture(t)
	k.addSet("worker", 1, 8080)
	s := k.openSession(k.Servers[0])
	for _, named := range []string{"", "istio-proxy"} {
		created, err := s.create(onWorkload("worker"), func(r *sessionv1.CreateInterceptRequest) {
			r.Name, r.Replace, r.Ports, r.Container = "replace-"+named, true, nil, named
		})
		if want := cmp.Or(named, "app"); created.GetContainer() != want || len(created.GetPorts()) > 0 {
			t.Errorf("replacement = %v, %v; want container %s and no port", created, err, want)
		}
	}
}

func TestDeclaredEnvironmentIsWithheld(t *testing.T) {
	k := newKubeFixture(t)
	k.addSet("idle", 0, 8080)
	k.addSet("other", 1, 8080)
	k.send("ADDED", "Service", "db", "", "spec: {clusterIPs: [10.96.0.5], ports: [{port: 5432}]}")
	must(t, errOf(operators(k.Cluster)[0].PutPolicy(k.ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{
		Name: "alice", Identities: []string{"spiffe://test/client/alice"}, Namespaces: []string{"default"},
		AllowConnect: true, AllowEnv: true, WithheldEnvironment: []string{"NODE", "DB_*PORT*"},
	}})))
	var resp *carrierv1.WatchPodGrantsResponse
	wait.Until(t, "the Service has variables", func() bool {
		resp = k.awaitGrants("idle", "connect", "env")
		return len(resp.GetDeclaredEnvironment().GetServiceVariables()) > 0
	})
	got := fmt.Sprint(resp.GetDeclaredEnvironment().GetServiceVariables(), resp.GetDeclared()[1].GetVariables())
	if want := "map[DB_SERVICE_HOST:10.96.0.5] []"; got != want {
		t.Errorf("variables = %s, want %s", got, want)
	}
}
