//go:build linux

package inventory

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/kube"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/wait"
)

func TestFind(t *testing.T) {
	fx := newFixture(t)
	// Pods arrive before their owners, as they may from separate watches.
	for name, metadata := range map[string]string{
		"a":      ownedBy("apps/v1", "ReplicaSet", "db-1") + "labels: {app: db, tier: a}",
		"b":      ownedBy("apps/v1", "StatefulSet", "db") + "labels: {app: db}",
		"c":      ownedBy("batch/v1", "Job", "cron-1"),
		"d":      ownedBy("apps/v1", "DaemonSet", "logs.v2"),
		"e":      ownedBy("apps.kruise.io/v1", "StatefulSet", "kruise"),
		"f":      ownedBy("cnpg.io/v1", "Cluster", "pg"),
		"forged": strings.Replace(ownedBy("apps/v1", "StatefulSet", "db"), "StatefulSet-db", "other", 1),
		"odd":    ownedBy("x/v1", "X", "db:deployment"),
		"loop":   ownedBy("/v1", "Pod", "loop"),
		"static": ownedBy("v1", "Node", "n1"),
	} {
		fx.put("Pod", name, metadata, running("10.0.0.1", ""))
	}
	fx.put("Pod", "done", ownedBy("batch/v1", "Job", "cron-1"), "spec: {nodeName: n1}, status: {phase: Succeeded}")
	fx.put("Pod", "unscheduled", ownedBy("batch/v1", "Job", "cron-1"), "")
	fx.put("ReplicaSet", "db-1", ownedBy("apps/v1", "Deployment", "db"), "")
	fx.put("Deployment", "db", ownedBy("x/v1", "Operator", "op"), "")
	fx.put("StatefulSet", "db", "", "")
	fx.put("DaemonSet", "logs.v2", "", "")
	fx.put("Job", "cron-1", ownedBy("batch/v1", "CronJob", "cron"), "")
	fx.put("CronJob", "cron", "", "")
	fx.put("Job", "migrate", "", "spec: {template: {metadata: {labels: {app: db, tier: a, job: m}}}}")
	for name, selector := range map[string]string{"one": "app: db, tier: a", "both": "app: db", "idle": "job: m", "none": "app: x", "manual": ""} {
		fx.put("Service", name, "", "spec: {selector: {"+selector+"}}")
	}
	for ref, want := range map[string]string{
		"deploy/db":           "Deployment db:deployment a",
		"Deployments.apps/db": "Deployment db:deployment a",
		"svc/one":             "Deployment db:deployment a",
		"sts/db":              "StatefulSet db:statefulset b",
		"db:statefulset":      "StatefulSet db:statefulset b",
		"cj/cron":             "CronJob cron c",
		"logs.v2":             "DaemonSet logs.v2 d",
		"kruise":              "StatefulSet.apps.kruise.io kruise e",
		"cluster/pg":          "Cluster pg f",
		"odd":                 "Pod odd odd",
		"loop":                "Pod loop loop",
		"po/static":           "Pod static static",
		"pod/b":               "StatefulSet db:statefulset b (b)",
		"pod/db-0":            "StatefulSet db:statefulset b (db-0)", // being recreated
		"pod/db-1":            `workload "pod/db-1" not found in namespace "shop"`,
		"svc/idle":            "Job migrate",
		"db":                  `name "db" matches 2 workloads: deployment/db, statefulset/db`,
		"svc/both":            "Deployment db:deployment a, StatefulSet db:statefulset b",
		"svc/manual":          `service/manual in namespace "shop" has no selector`,
		"svc/none":            `service/none in namespace "shop" selects no workload: no pod or template has the labels app=x`,
		"rs/db-1":             "replicaset/db-1 is part of the workload deployment/db",
		"ds/db":               `workload "daemonset/db" not found in namespace "shop"`,
		"deploy/":             `invalid workload "deploy/"`,
	} {
		if target, err := fx.inv.Find("shop", ref); err != nil {
			fx.expect(ref, errs.From(err).Message, want)
		} else {
			fx.expect(ref, describeTarget(target), want)
		}
	}
	fx.expect("other namespace", fx.inv.List("other"), "[]")
}

func describeTarget(target catalog.Target) string {
	text := describe(target.Workload)
	for _, w := range target.Others {
		text += ", " + describe(w)
	}
	if target.Pod != "" {
		text += " (" + target.Pod + ")"
	}
	return text
}

func TestPodsWithoutRunningContainers(t *testing.T) {
	fx := newFixture(t)
	const spec = `spec: {nodeName: n1, initContainers: [{name: init}], containers: [{name: app, env: [{name: A, value: b}]}]}, `
	for name, tc := range map[string]struct{ status, want string }{
		"crashing":    {"podIP: 10.0.0.1, containerStatuses: [{name: app, state: {waiting: {}}, lastState: {terminated: {exitCode: 1}}}]", "true 0"},
		"failed-init": {"podIP: 10.0.0.2, initContainerStatuses: [{name: init, lastState: {terminated: {exitCode: 1}}}]", "true 1"},
		"no-sandbox":  {"", "false 1"},
	} {
		fx.put("Pod", name, "", spec+"status: {"+tc.status+"}")
		w := fx.find(name)
		fx.expect(name+": usable, declared containers", fmt.Sprint(fsm.ExpectsAgent(w.GetPods()[0]), len(fx.inv.Declared(w, w.GetPods()[0]))), tc.want)
	}
}

func TestDeclared(t *testing.T) {
	fx := newFixture(t)
	fx.put("StatefulSet", "kv", "", `spec: {replicas: 0, template: {metadata: {labels: {tier: a$b}}, spec: {containers: [{name: app,
		volumeMounts: [{name: v, mountPath: /etc/app}], resources: {limits: {cpu: 1500m}}, envFrom: [{prefix: P_, configMapRef: {name: all}}], env: [
			{name: LITERAL, value: $(NAME)}, {name: SECRET, valueFrom: {secretKeyRef: {name: db, key: password, optional: true}}},
			{name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}, {name: TIER, valueFrom: {fieldRef: {fieldPath: "metadata.labels['tier']"}}},
			{name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}, {name: CPUS, valueFrom: {resourceFieldRef: {resource: limits.cpu}}},
			{name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory}}}]}]}}}`)
	expectProto(t, fx.inv.Declared(fx.find("kv"), nil)[0],
		`name: "app" volumes {path: "/etc/app" files {field: "storage"}} variables {name: "P_" config_map: "all"}
		variables {name: "LITERAL" value: "$(NAME)"} variables {name: "SECRET" secret: "db" key: "password" optional: true}
		variables {name: "NAME" value: "kv-0"} variables {name: "TIER" value: "a$$b"} variables {name: "IP" field: "status.podIP"}
		variables {name: "CPUS" value: "2"} variables {name: "MEMORY" field: "limits.memory"}`)
}

func TestDefaultContainer(t *testing.T) {
	fx := newFixture(t)
	const template = `spec: {template: {metadata: {labels: {app: %s}, annotations: {kubectl.kubernetes.io/default-container: %q}},
		spec: {containers: [{name: istio-proxy}, {name: logs}, {name: web, ports: [{containerPort: 80}]}, {name: app}]}}}`
	fx.put("Service", "served", "", "spec: {selector: {app: served}, ports: [{port: 80, protocol: TCP, targetPort: 80}]}")
	for _, tc := range []struct{ label, annotation, want string }{
		{"served", "app", "app"}, {"served", "", "web"}, {"served", "typo", "web"}, {"alone", "", "logs"},
	} {
		fx.put("Deployment", "api", "", fmt.Sprintf(template, tc.label, tc.annotation))
		fx.expect(fmt.Sprint(tc), fsm.DefaultContainer(fx.find("api"), "", nil), tc.want)
	}
}

func TestServicesAndRoutes(t *testing.T) {
	fx := newFixture(t)
	fx.put("Deployment", "unrelated", "", "")
	fx.put("Deployment", "base", "", "spec: {template: {metadata: {labels: {app: web}}, spec: {containers: [{name: app}]}}}")
	fx.put("Rollout", "web", "", "spec: {replicas: 3, workloadRef: {kind: Deployment, name: base}}, status: {phase: Degraded}")
	fx.put("Service", "front", "", "spec: {selector: {app: web}, clusterIPs: [10.96.0.5], ports: [{name: web, port: 80, protocol: TCP, targetPort: http}]}")
	fx.put("Service", "headless", "", "spec: {selector: {app: web}, clusterIPs: [None]}")
	changes := fx.inv.Watch(catalog.Topic{Namespace: "shop"})
	defer changes.Close()
	fx.put("Ingress", "in", "", `status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}, spec: {tls: [{hosts: ["*.shop.test"]}],
		defaultBackend: {service: {name: front, port: {number: 80}}},
		rules: [{host: bare.test}, {host: a.shop.test, http: {paths: [{path: /api, backend: {service: {name: front, port: {name: web}}}}]}}]}`)
	keys, all := changes.Take()
	if all || !slices.Contains(keys, catalog.Key{Namespace: "shop", Name: "web"}) || strings.Contains(fmt.Sprint(keys), "unrelated") {
		t.Errorf("the Ingress changed %v (all: %v), want only the workloads behind it", keys, all)
	}
	expectProto(t, fx.find("web").GetKubernetes(), `uid: "Rollout-web" state:WORKLOAD_STATE_FAILURE desired_replicas: 3 containers {name: "app"}
		services {name: "front" uid: "Service-front" ips: "\x0a\x60\x00\x05" ports {name: "web" port: 80 protocol: "TCP" target: "http"}
			routes {type: "Ingress" name: "in" hosts: "a.shop.test" paths: "/api" tls: true port_name: "web" port: 80 addresses: "192.0.2.1"}
			routes {type: "Ingress" name: "in" paths: "/" port_name: "web" port: 80 addresses: "192.0.2.1"}}
		services {name: "headless" uid: "Service-headless"}`)

	fx.put("Pod", "p", ownedBy("x/v1", "X", "x")+"labels: {app: web}", running("10.0.0.1", ""))
	for key := range fx.inv.graph.objects {
		fx.inv.update(key, nil)
	}
	fx.expect("emptied graph", fx.inv.graph, fmt.Sprint(newGraph()))
}

func expectProto(t *testing.T, got proto.Message, text string) {
	t.Helper()
	want := got.ProtoReflect().New().Interface()
	if err := prototext.Unmarshal([]byte(text), want); err != nil || !proto.Equal(got, want) {
		t.Errorf("got %v\nwant %v (%v)", got, want, err)
	}
}

func TestPodSpec(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "p", "", `spec: {nodeName: n1, volumes: [{name: host, hostPath: {path: /}}],
		initContainers: [{name: init}, {name: traffic-agent, restartPolicy: Always, startupProbe: {grpc: {port: 9, service: s}}}],
		containers: [{name: app, ports: [{name: tls, containerPort: 8443}], volumeMounts: [{name: host, mountPath: mnt/}],
			startupProbe: {tcpSocket: {port: missing}},
			readinessProbe: {exec: {command: [check, -p, SECRET, "http://u:SECRET@db/up?k=SECRET", "localhost:80/a"]}},
			livenessProbe: {httpGet: {scheme: HTTPS, port: tls, path: "live?k=SECRET",
				httpHeaders: [{name: Authorization, value: SECRET}, {name: User-Agent, value: b}]}}}]}`)
	pod, spec := fx.find("p").GetPods()[0], new(nodev1.PodSpec)
	fx.must(proto.Unmarshal(pod.GetSpec(), spec))
	expectProto(t, spec, `containers {name: "app" volumes {path: "/mnt" host_path: true}
			probes {kind: KIND_HTTPS purpose: "liveness" port: 8443 path: "/live" headers {key: "User-Agent" value: "b"}}
			probes {kind: KIND_EXEC purpose: "readiness" command: ["check", "localhost:0/up", "localhost:80/a"]}}
		containers {name: "traffic-agent" probes {kind: KIND_GRPC purpose: "startup" port: 9 path: "s"}}`)
	fx.expect("sidecar", pod.GetSidecar(), "true")
	fx.expect("phase", pod.GetPhase(), "POD_PHASE_PENDING")
}

func TestAddresses(t *testing.T) {
	fx := newFixture(t)
	fx.put("Node", "n1", "", "spec: {podCIDRs: [10.244.0.0/25]}")
	fx.put("Pod", "v6", "", running("fd00::1", ""))
	fx.put("Pod", "host", "", running("192.168.0.1", "hostNetwork: true"))
	fx.put("Service", "web", "", "spec: {selector: {app: web}, clusterIPs: [10.96.0.5], ports: [{port: 80}]}")
	fx.put("Service", "manual", "", "spec: {clusterIPs: [10.96.0.6], ports: [{port: 80}]}")
	fx.expect("inferred network", fx.inv.Network(), "{[fd00::/64] [10.96.0.0/24] k8s.test 10.96.0.10}")
	fx.put("ServiceCIDR", "c", "", "spec: {cidrs: [10.96.0.0/12]}")
	fx.put("Pod", "old", `deletionTimestamp: "2020-01-01T00:00:00Z"`, running("10.244.0.2", ""))
	fx.put("Pod", "new", "labels: {app: web}", running("10.244.0.2", ""))
	fx.expect("declared network", fx.inv.Network(), "{[10.244.0.0/25 fd00::/64] [10.96.0.0/12] k8s.test 10.96.0.10}")
	for addr, want := range map[string]string{
		"10.244.0.2:1": "[shop/new]", "[fd00::1]:1": "[shop/v6]", "10.96.0.5:80": "[shop/new]",
		"10.96.0.5:22": "[]", "10.96.0.6:80": "[]", "192.168.0.1:10250": "[]",
	} {
		fx.expect(addr, fx.inv.OwnersOf(netip.MustParseAddrPort(addr)), want)
	}
}

// An EndpointSlice can lead any Service into another namespace.
func TestServicesWaitForEndpointSlices(t *testing.T) {
	fx := newFixture(t)
	fx.put("Service", "web", "", "spec: {selector: {app: web}, clusterIPs: [10.96.0.6], ports: [{port: 80}]}")
	fx.inv.loaded.Delete(kindEndpointSlice)
	fx.inv.setProblem(kindEndpointSlice, errors.New("watch failed"))
	fx.expect("owners", fx.inv.OwnersOf(netip.MustParseAddrPort("10.96.0.6:80")), "[]")
	fx.expect("readiness", fx.inv.Ready(t.Context()), "watch failed")
}

func TestIsPrivileged(t *testing.T) {
	fx := newFixture(t)
	put := func(name, spec, ip string) {
		fx.put("Pod", name, "", "spec: {"+spec+"}, status: {podIPs: [{ip: "+ip+"}]}")
	}
	put("agent", "nodeName: a, containers: [{name: c, securityContext: {privileged: true}}]", "10.244.0.2")
	put("host-agent", "nodeName: b, hostPID: true, hostNetwork: true", "192.168.0.2")
	put("tenant", "nodeName: b", "10.244.1.7")
	for _, tt := range []struct{ node, addr, want string }{
		{"a", "10.244.0.2", "true"},
		{"a", "10.244.0.1", "false"},
		{"b", "10.244.0.2", "false"},
		{"b", "192.168.0.2", "true"},
		{"b", "10.244.1.1", "true"}, // the node's bridge
		{"b", "10.244.1.7", "false"},
		{"b", "127.0.0.1", "false"},
		{"c", "10.244.1.1", "false"},
	} {
		fx.expect(tt.addr+" for node "+tt.node, fx.inv.IsPrivileged(tt.node, netip.MustParseAddr(tt.addr)), tt.want)
	}
}

func TestServiceWithoutSelector(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "a", "", running("10.244.0.2", ""))
	fx.put("Pod", "b", "", running("10.244.0.3", ""))
	fx.put("Pod", "foreign", "namespace: data", running("10.244.0.4", ""))
	fx.put("Service", "primary", "", "spec: {clusterIPs: [10.96.0.6], ports: [{port: 80}]}")
	const label = "labels: {kubernetes.io/service-name: primary}"
	fx.put("EndpointSlice", "namesake", "namespace: data, "+label, "endpoints: [{addresses: [10.244.0.4]}]")
	service := netip.MustParseAddrPort("10.96.0.6:80")
	for _, tc := range []struct{ endpoints, owners, addresses string }{
		{"", "[]", "[]"},
		{"{addresses: [10.244.0.2]}", "[shop/a]", "[10.244.0.2]"},
		{"{addresses: [10.244.0.2]}, {addresses: [10.244.0.3]}", "[shop/]", "[10.244.0.2 10.244.0.3]"},
		{"{addresses: [10.244.0.4]}", "[data/foreign]", "[10.244.0.4]"},
		{"{addresses: [10.244.0.2]}, {addresses: [10.244.0.4]}", "[]", "[10.244.0.2 10.244.0.4]"},
		{"{addresses: [10.244.0.2]}, {addresses: [10.244.0.4], conditions: {ready: false}}", "[shop/a]", "[10.244.0.2]"},
		{"{addresses: [10.244.0.2]}, {addresses: [10.244.0.4], conditions: {ready: false, terminating: true}}", "[]", "[10.244.0.2 10.244.0.4]"},
		{"{addresses: [10.244.0.2]}, {addresses: [192.0.2.1]}", "[]", "[10.244.0.2 192.0.2.1]"},
		{"{addresses: [10.244.0.2]}, {addresses: ['10.244.0.04']}", "[]", "[10.244.0.2 invalid IP]"},
	} {
		fx.put("EndpointSlice", "primary", label, "endpoints: ["+tc.endpoints+"]")
		fx.expect("owners of "+tc.endpoints, fx.inv.OwnersOf(service), tc.owners)
		fx.expect("addresses of "+tc.endpoints, fx.inv.EndpointsOf(service), tc.addresses)
		undeclared := netip.AddrPortFrom(service.Addr(), 22)
		fx.expect("undeclared port", fmt.Sprint(fx.inv.OwnersOf(undeclared), fx.inv.EndpointsOf(undeclared)), "[] []")
	}
}

// A selector does not stop kube-proxy from using a slice that a user adds.
func TestServiceWithAddedEndpoints(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "a", "labels: {app: a}", running("10.244.0.2", ""))
	fx.put("Pod", "foreign", "namespace: data", running("10.244.0.4", ""))
	fx.put("Service", "web", "", "spec: {clusterIPs: [10.96.0.6], selector: {app: a}, ports: [{port: 80}]}")
	const selected = "labels: {kubernetes.io/service-name: web, endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io}"
	service := netip.MustParseAddrPort("10.96.0.6:80")
	for _, tc := range []struct{ selected, added, owners string }{
		{"{addresses: [10.244.0.2]}, {addresses: [10.244.0.9]}", "", "[shop/a]"}, // it still lists a deleted pod
		{"{addresses: [10.244.0.2]}", "{addresses: [10.244.0.2]}", "[shop/a]"},
		{"{addresses: [10.244.0.2]}", "{addresses: [10.244.0.4]}", "[]"},
		{"{addresses: [10.244.0.2]}", "{addresses: [192.0.2.1]}", "[]"},
		{"", "{addresses: [10.244.0.4]}", "[data/foreign]"},
	} {
		fx.put("EndpointSlice", "selected", selected, "endpoints: ["+tc.selected+"]")
		fx.put("EndpointSlice", "added", "labels: {kubernetes.io/service-name: web}", "endpoints: ["+tc.added+"]")
		fx.expect("owners of "+tc.selected+" and "+tc.added, fx.inv.OwnersOf(service), tc.owners)
	}
}

func TestMirror(t *testing.T) {
	fx, now := newFixture(t), time.Now()
	stored := func() (rows []string) {
		fx.mirror.leading = false // a new leader checks every row
		fx.mirror.sweep(t.Context(), now)
		for row := range fx.Root().Workloads {
			rows = append(rows, describe(row))
		}
		return rows
	}
	fx.put("StatefulSet", "db", "", "")
	fx.expect("unused", stored(), "[]")
	session := fx.hold("db")
	fx.put("Pod", "db-0", ownedBy("apps/v1", "StatefulSet", "db"), running("10.0.0.1", ""))
	fx.put("Deployment", "db", "", "")
	fx.hold("deploy/db")
	const both = "[StatefulSet db db-0 Deployment db:deployment]"
	fx.expect("in use", stored(), both)

	fx.put("Node", "exists", "", "")
	for _, name := range []string{"exists", "connected", "deleted"} {
		fx.propose(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: name}}}})
	}
	synced := fx.inv.graph
	fx.inv.graph = newGraph()
	fx.inv.setProblem(catalog.Pod, errLoading)
	fx.expect("with an unsynced cache", stored(), both)
	fx.expect("nodes with an unsynced cache", fx.Root().Len(fsm.TableNodes), "3")
	fx.inv.graph = synced
	fx.inv.setProblem(catalog.Pod, nil)

	fx.propose(&commandv1.Command{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: session}}})
	fx.expect("lingering", stored(), both)
	if _, ok := fx.Root().Node("deleted"); ok || fx.Root().Len(fsm.TableNodes) != 2 {
		t.Errorf("nodes = %v, want all but the deleted one", slices.Collect(fx.Root().Nodes))
	}
	now = now.Add(linger)
	fx.expect("released", stored(), "[Deployment db:deployment]")
	fx.expect("keys", fx.inv.List(""), "[shop/db:deployment shop/db:statefulset]")
}

func TestMirrorKeepsWorkloadWithRoutedPorts(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "web", `annotations: {trivet.dev/routed-ports: "8080, 70000,x"}, `, running("10.0.0.1", ""))
	now := time.Now()
	fx.mirror.sweep(t.Context(), now)
	fx.mirror.sweep(t.Context(), now)
	fx.mirror.sweep(t.Context(), now.Add(2*linger))
	row, _ := fx.Root().Workload("shop", "web")
	spec := new(nodev1.PodSpec)
	if !row.GetAgentWanted() || len(row.GetPods()) != 1 || proto.Unmarshal(row.GetPods()[0].GetSpec(), spec) != nil {
		t.Fatalf("row = %v, want one pod with a spec and an agent", row)
	}
	fx.expect("routed ports", spec.GetRoutedPorts(), "[8080]")
	fx.expect("problem", spec.GetRoutedPortsProblem(),
		`the entry "70000" of the annotation trivet.dev/routed-ports is ignored: it is neither a port number nor the name of a TCP port`)

	session := fx.hold("pod/web")
	fx.propose(&commandv1.Command{Op: &commandv1.Command_UninstallAgents{UninstallAgents: &commandv1.UninstallAgents{SessionId: session, Namespace: "shop"}}})
	fx.propose(&commandv1.Command{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: session}}})
	fx.mirror.sweep(t.Context(), now)
	row, _ = fx.Root().Workload("shop", "web")
	fx.expect("agents wanted after they were uninstalled", row.GetAgentWanted(), "false")

	fx.put("Pod", "web", "", running("10.0.0.1", ""))
	fx.mirror.sweep(t.Context(), now)
	fx.mirror.sweep(t.Context(), now.Add(linger))
	fx.expect("workloads without the annotation", fx.Root().Len(fsm.TableWorkloads), "0")
}

func TestRefusedStartIsRetriedLater(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "web", `annotations: {trivet.dev/routed-ports: "80"}, `, running("10.0.0.1", ""))
	var proposals []int
	now := time.Now()
	for _, after := range []time.Duration{0, sweepInterval, startRetry} {
		proposals = append(proposals, len(fx.mirror.planRouted(now.Add(after), fx.inv.listRouted())))
	}
	fx.expect("proposals", proposals, "[1 0 1]")
}

func TestEveryAnnotatedWorkloadIsStored(t *testing.T) {
	fx := newFixture(t)
	const pods = 8
	for i := range pods {
		fx.put("Pod", fmt.Sprint("web-", i), `annotations: {trivet.dev/routed-ports: "80"}, `,
			fmt.Sprintf("spec: {nodeName: n1, containers: [{name: app, livenessProbe: {exec: {command: [%s]}}}]}", strings.Repeat("x", 200<<10)))
	}
	fx.mirror.sweep(t.Context(), time.Now())
	fx.expect("stored workloads", fx.Root().Len(fsm.TableWorkloads), fmt.Sprint(pods))
}

func TestDeclaredVolumes(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "web", "", `spec: {nodeName: n1, initContainers: [{name: init, volumeMounts: [{name: filled, mountPath: /x}]}],
		volumes: [{name: config, configMap: {name: c, items: [{key: k, path: p}]}}, {name: secret, secret: {secretName: s}},
			{name: empty, emptyDir: {}}, {name: filled, emptyDir: {}}, {name: disk, persistentVolumeClaim: {claimName: d}},
			{name: mixed, projected: {sources: [{serviceAccountToken: {path: t}},
				{downwardAPI: {items: [{path: ns, fieldRef: {fieldPath: metadata.namespace}}]}}]}}],
		containers: [{name: app, volumeMounts: [{name: config, mountPath: /config}, {name: secret, mountPath: /secret}, {name: empty, mountPath: /empty},
			{name: filled, mountPath: /filled}, {name: disk, mountPath: /disk}, {name: mixed, mountPath: /mixed}]}]}`)
	var words []string
	for _, v := range fx.inv.Declared(fx.find("web"), nil)[0].GetVolumes() {
		words = append(words, v.GetPath())
		for _, f := range v.GetFiles() {
			words = append(words, f.GetName()+"="+cmp.Or(f.GetConfigMap(), f.GetSecret(), f.GetValue(), f.GetField())+f.GetKey())
		}
	}
	fx.expect("volumes", words, "[/config p=ck /secret =s /empty /filled =filled by an init container /disk =storage /mixed =a token or a certificate ns=shop]")
}

func TestMirrorTerminatesUpstreamAgents(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "agent", "", running("10.0.0.1", ""))
	for node, agent := range map[string]*commandv1.UpstreamAgent{
		"upstream:n1":      {PodUid: "Pod-agent", PodFound: true},
		"upstream:deleted": {PodUid: "deleted", PodFound: true},
		"upstream:present": {PodUid: "never found"},
		// An agent that claims the pod of another does not take that one with it.
		"upstream:absent": {PodUid: "Pod-agent"},
	} {
		row := &commandv1.NodeRow{Name: node, Modules: true, UpstreamAgent: agent}
		fx.propose(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: row}}})
	}
	absent := &commandv1.SetNodePresence{Absent: []string{"upstream:n1", "upstream:absent"}}
	fx.propose(&commandv1.Command{Op: &commandv1.Command_SetNodePresence{SetNodePresence: absent}})
	terminated := func() map[string]bool {
		fx.mirror.sweep(t.Context(), time.Now())
		states := make(map[string]bool)
		for row := range fx.Root().Nodes {
			states[row.GetName()] = row.GetUpstreamAgent().GetTerminated()
		}
		return states
	}
	fx.inv.setProblem(catalog.Pod, errLoading)
	fx.expect("with an unsynced cache", terminated(), "map[upstream:absent:false upstream:deleted:false upstream:n1:false upstream:present:false]")
	fx.inv.setProblem(catalog.Pod, nil)
	fx.expect("terminated", terminated(), "map[upstream:absent:true upstream:deleted:true upstream:n1:false upstream:present:false]")
}

func TestMirrorSplitsLargeWorkload(t *testing.T) {
	fx := newFixture(t)
	const pods = 20
	for i := range pods {
		fx.put("Pod", fmt.Sprint("p", i), ownedBy("x/v1", "X", "big"),
			"spec: {nodeName: n1, containers: [{name: app, livenessProbe: {exec: {command: ["+strings.Repeat("x", 50<<10)+"]}}}]}")
	}
	fx.hold("big")
	for range 4 {
		fx.mirror.sweep(t.Context(), time.Now())
	}
	row, _ := fx.Root().Workload("shop", "big")
	fx.expect("stored pods", len(row.GetPods()), fmt.Sprint(pods))
}

// TestRun pages through an API server that has no optional resource and at first forbids one rule.
func TestRun(t *testing.T) {
	var granted, hung atomic.Bool
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s := sources[slices.IndexFunc(sources, func(s source) bool { return strings.HasSuffix(r.URL.Path, "/"+s.resource.Resource) })]
		w.Header().Set("Content-Type", "application/json")
		switch {
		case hung.Load():
			<-r.Context().Done()
		case s.optional:
			w.WriteHeader(http.StatusNotFound)
		case r.FormValue("watch") == "":
			page := r.FormValue("continue")
			_, _ = fmt.Fprintf(w,
				`{"apiVersion": %q, "kind": "%sList", "metadata": {"continue": %q}, "items": [{"metadata": {"namespace": "shop", "name": "x%s"}}]}`,
				s.resource.GroupVersion(), s.kind, map[string]string{"": "2"}[page], page)
		case s.kind == catalog.Job && !granted.Load():
			w.WriteHeader(http.StatusForbidden)
		default:
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		}
	}))
	t.Cleanup(api.Close)
	fx := newUnsynced(t, api.URL)
	_, err := fx.inv.Find("shop", "x")
	fx.expect("reason before the first list", errs.Reason(err), kube.ReasonUnavailable)
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() { fx.inv.Run(t.Context()) })

	const rule = `{apiGroups: ["batch"], resources: [jobs], verbs: [watch]}`
	wait.Until(t, "requests and health name the rule", func() bool {
		_, err := fx.inv.Resolve(t.Context(), "shop", "job/x")
		c := fx.inv.Check()
		return strings.Contains(fmt.Sprint(err), rule) && c.Level == health.Warning && strings.Contains(c.Message, rule)
	})
	granted.Store(true)
	wait.Until(t, "the inventory recovers", func() bool { return fx.inv.Check().Level == health.OK })
	fx.expect("both pages", []string{describe(fx.find("job/x")), describe(fx.find("job/x2"))}, "[Job x:job Job x2:job]")

	hung.Store(true)
	wait.For(t, time.Minute, "a hung API server is noticed", func() error {
		if err := fx.inv.Ready(t.Context()); errs.Reason(err) != kube.ReasonUnavailable {
			return errors.Join(errors.New("not reported as unavailable"), err)
		}
		return nil
	})
	fx.find("job/x")
}

// BenchmarkPodChange applies a pod event and rebuilds its workload, with 30,000 pods in one namespace.
func BenchmarkPodChange(b *testing.B) {
	fx := newFixture(b)
	var pod corev1.Pod
	fx.must(yaml.Unmarshal([]byte("{metadata: {namespace: shop, "+ownedBy("x/v1", "X", "x")+"}, "+running("", "")+"}"), &pod))
	update := func(i int) string {
		app := fmt.Sprint("app-", i/10)
		pod.Name, pod.OwnerReferences[0].Name, pod.Labels = fmt.Sprint("pod-", i), app, map[string]string{"app": app}
		pod.Spec.NodeName, pod.Status.PodIPs[0].IP = fmt.Sprint("node-", i%1000), fmt.Sprintf("10.0.%d.%d", i/256, i%256)
		o := trim(catalog.Pod, &pod)
		fx.inv.update(o.id, o)
		return app
	}
	for i := range 30_000 {
		app := update(i)
		if i%10 == 0 {
			fx.put("Service", app, "", "spec: {selector: {app: "+app+"}}")
		}
	}
	for i := 0; b.Loop(); i++ {
		fx.find(update(i % 30_000))
	}
}

func TestListNodes(t *testing.T) {
	fx := newFixture(t)
	list := func() string { return fmt.Sprint(fx.inv.ListNodes()) }
	fx.put("Node", "plain", "labels: {os: linux}", "")
	fx.put("Node", "windows", "labels: {os: windows}", "")
	fx.put("Node", "gpu", "labels: {os: linux}", "spec: {taints: [{key: gpu, effect: NoSchedule}]}")
	fx.put("Node", "spot", "labels: {os: linux}", "spec: {taints: [{key: spot, effect: PreferNoSchedule}]}")
	fx.expect("without the DaemonSet", list(), "[gpu plain spot windows] []")
	fx.put("DaemonSet", "agent", "", "spec: {template: {spec: {nodeSelector: {os: linux}, tolerations: [{operator: Exists}]}}}")
	fx.expect("with a selector", list(), "[gpu plain spot] [windows]")
	fx.put("DaemonSet", "agent", "", "spec: {template: {spec: {nodeSelector: {os: linux}}}}")
	fx.expect("without tolerations", list(), "[plain spot] [gpu windows]")
	fx.put("Node", "virtual", "labels: {os: linux, type: virtual}", "")
	fx.put("DaemonSet", "agent", "", `spec: {template: {spec: {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [
		{matchExpressions: [{key: os, operator: In, values: [linux]}, {key: type, operator: NotIn, values: [virtual]}]}]}}}}}}`)
	fx.expect("with an affinity", list(), "[plain spot] [gpu virtual windows]")
}

func TestNodeThatIsLeftOutIsRemoved(t *testing.T) {
	fx := newFixture(t)
	fx.propose(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n1"}}}})
	fx.put("DaemonSet", "agent", "", "spec: {template: {spec: {nodeSelector: {trivet: wanted}}}}")
	fx.put("Node", "n1", "labels: {trivet: wanted}", "")
	fx.expect("removals of a selected node", len(fx.mirror.planNodeRemovals()), "0")
	fx.put("Pod", "agent-1", ownedBy("apps/v1", "DaemonSet", "agent"), running("10.0.0.1", ""))
	fx.put("Node", "n1", "", "")
	fx.expect("removals while its pod runs", len(fx.mirror.planNodeRemovals()), "0")
	fx.inv.update(id{catalog.Pod, "shop", "agent-1"}, nil)
	fx.expect("removals once its pod has ended", len(fx.mirror.planNodeRemovals()), "1")
}

func TestCoverage(t *testing.T) {
	fx := newFixture(t)
	machine := fsm.New(fsm.Options{})
	for _, cmd := range []*commandv1.Command{
		{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n1"}}}},
		{Op: &commandv1.Command_ReportSandboxes{ReportSandboxes: &commandv1.ReportSandboxes{Node: "n1", Pods: map[string]string{"Pod-seen": "vm"}}}},
		{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n1"}}}}, // a reconnect
	} {
		cmd.Version = fsm.CommandVersion
		if _, err := machine.Apply(fsm.Position{}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}}); err != nil {
			t.Fatal(err)
		}
	}
	fx.put("Node", "n1", "", "status: {nodeInfo: {containerRuntimeVersion: 'containerd://2.1.4'}}")
	fx.put("Node", "crio", "", "status: {nodeInfo: {containerRuntimeVersion: 'cri-o://1.34'}}")
	coverage := catalog.Coverage{Root: machine.Root(), Catalog: fx.inv}
	for name, tt := range map[string]struct{ spec, want string }{
		"plain":   {"nodeName: n1", ""},
		"gpu":     {"nodeName: n1, runtimeClassName: nvidia", ""},
		"kata":    {"nodeName: n1, runtimeClassName: kata-fc", "pod kata runs in a virtual machine or sandbox (runtime kata-fc)"},
		"seen":    {"nodeName: n1, runtimeClassName: secure", "pod seen runs in a virtual machine or sandbox (runtime secure)"},
		"bare":    {"nodeName: n2", "pod bare is on node n2, which does not run trivet"},
		"crio":    {"nodeName: crio", "pod crio is on node crio, whose container runtime is cri-o://1.34"},
		"sidecar": {"nodeName: n2, containers: [{name: traffic-agent}]", ""},
	} {
		fx.put("Pod", name, "", "spec: {"+tt.spec+"}, status: {podIP: 10.0.0.1}")
		w, _ := fx.inv.Get("shop", name)
		if err := coverage.CheckPods(w.GetPods()); (err == nil) != (tt.want == "") || (err != nil && !strings.HasPrefix(err.Message, tt.want)) {
			t.Errorf("pod %s: got %v, want %q", name, err, tt.want)
		}
	}
}

func TestInjectedContainers(t *testing.T) {
	fx := newFixture(t)
	fx.put("StatefulSet", "db", "", "spec: {template: {spec: {containers: [{name: app}]}}}")
	const spec = "spec: {nodeName: n1, containers: [{name: app}, {name: istio-proxy}]}"
	fx.put("Pod", "db-0", ownedBy("apps/v1", "StatefulSet", "db"), spec)
	fx.put("Pod", "pg-0", ownedBy("cnpg.io/v1", "Cluster", "pg"), spec) // its template is not known
	for name, want := range map[string]string{"db": "[false true]", "pg": "[false false]"} {
		w, _ := fx.inv.Get("shop", name)
		var got []bool
		for _, c := range w.GetKubernetes().GetContainers() {
			got = append(got, c.GetInjected())
		}
		fx.expect(name, got, want)
	}
}
