//go:build e2e

package kubernetes

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"

	"trivet/internal/sys/netns"
	"trivet/local/requeststats"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// A mesh is a mode of a service mesh. Its packet filter is set up by testdata/mesh/NAME.sh, which
// follows the mesh's documentation. Its proxy is a stand-in; see kubetest/meshproxy.
type mesh struct {
	name string
	// sidecar and nativeSidecar are the proxy's container, if a pod has one of that kind.
	sidecar, nativeSidecar string
	// manifest holds the objects of a proxy that runs on the nodes.
	manifest string
}

// nodeVolume is where pods find a proxy that runs on their node.
const nodeVolume = `{name: node, hostPath: {path: /run/ztunnel, type: DirectoryOrCreate}}`

var meshes = []mesh{
	{name: "istio-redirect", nativeSidecar: `{name: istio-proxy, image: $IMAGE, restartPolicy: Always, ports: [{containerPort: 15090}],
  command: [meshproxy, -source, 127.0.0.6], securityContext: {runAsUser: 1337}}`},
	{name: "istio-tproxy", sidecar: `{name: istio-proxy, image: $IMAGE, ports: [{containerPort: 15090}],
  command: [meshproxy, -tproxy, -source, caller, -inbound-mark, "1337"],
  securityContext: {runAsUser: 0, runAsGroup: 1337, capabilities: {add: [NET_ADMIN]}}}`},
	{name: "istio-ambient", manifest: `
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: ztunnel}
spec:
  selector: {matchLabels: {app: ztunnel}}
  template:
    metadata: {labels: {app: ztunnel}}
    spec:
      terminationGracePeriodSeconds: 0
      volumes: [` + nodeVolume + `]
      containers:
      - name: istio-proxy
        image: $IMAGE
        command: [meshproxy, -node, /node/socket, -source, caller, -inbound-mark, "0x539", -outbound-mark, "0x539"]
        volumeMounts: [{name: node, mountPath: /node}]
        securityContext: {capabilities: {add: [NET_ADMIN, SYS_ADMIN]}}
`},
	{name: "linkerd", sidecar: `{name: linkerd-proxy, image: $IMAGE, ports: [{containerPort: 4143}, {containerPort: 4191}],
  command: [meshproxy, -inbound, "4143", -outbound, "4140"], securityContext: {runAsUser: 2102}}`},
}

// meshedPodSpec has an init container that runs a script with this machine's iptables.
// Its arguments are the script, the native sidecar and the other sidecar.
const meshedPodSpec = `volumes: [{name: usr, hostPath: {path: /usr}}, {name: lib, hostPath: {path: /usr/lib}}, ` + nodeVolume + `],
initContainers: [{name: mesh-init, image: $IMAGE, securityContext: {capabilities: {add: [NET_ADMIN]}},
  command: [/bin/sh, -ec, %q], env: [{name: PATH, value: /bin}],
  volumeMounts: [{name: usr, mountPath: /usr, readOnly: true}, {name: lib, mountPath: /lib, readOnly: true}, {name: node, mountPath: /node}]}, %s],
containers: [%s {name: app, image: $IMAGE, command: [sample], ports: [{name: http, containerPort: 8080}], env: [{name: ROLE, value: app}]}]`

// deploy starts the workloads web and api in the mesh.
func (m mesh) deploy(t *testing.T, ns namespace) {
	rules, err := os.ReadFile("testdata/mesh/" + m.name + ".sh")
	must(t, err)
	script := "alias iptables-restore='/usr/sbin/xtables-nft-multi iptables-restore'\n" + string(rules)
	sidecar := m.sidecar
	if sidecar != "" {
		sidecar += ","
	}
	spec := fmt.Sprintf(meshedPodSpec, script, m.nativeSidecar, sidecar)
	if m.manifest != "" {
		ns.apply(t, m.manifest)
		ns.awaitRollout(t, "daemonset")
	}
	ns.apply(t, deployment("web", 1, spec)+deployment("api", 1, spec))
	ns.awaitRollout(t, "deployment")
}

// dialFromPod returns a function that connects from inside a pod, as its application would.
func dialFromPod(t *testing.T, pod corev1.Pod) dialFunc {
	t.Helper()
	pids, err := cluster.FindProcesses(pod.Spec.NodeName, func(args []string) bool { return args[0] == "sample" })
	must(t, err)
	i := slices.IndexFunc(pids, func(pid int) bool {
		cgroups, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", pid)) // the process may have exited
		return strings.Contains(string(cgroups), string(pod.UID))
	})
	if i < 0 {
		t.Fatalf("pod %s does not run the sample", pod.Name)
	}
	ns, err := netns.Open(fmt.Sprintf("/proc/%d/ns/net", pids[i]))
	must(t, err)
	t.Cleanup(func() { ns.Close() })
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		return netns.Dial(ctx, ns, network, address, nil)
	}
}

// meshTest is the state of one mesh in TestMeshes.
type meshTest struct {
	ns    namespace
	ann   *user
	local *localProcess
	// http1 and grpc call web from the pod of api. Each keeps one connection throughout.
	http1 *http1Caller
	grpc  *grpcCaller
}

// TestMeshes is not parallel, because it deploys the module requests.
func TestMeshes(t *testing.T) {
	setup(t)
	admin := newAdmin(t)
	admin.mustTrivet(t, "module", "deploy", "requests")
	defer admin.mustTrivet(t, "module", "delete", "requests")
	var tests sync.WaitGroup
	for _, mesh := range meshes {
		tests.Go(func() { t.Run(mesh.name, mesh.test) })
	}
	tests.Wait()
}

func (m mesh) test(t *testing.T) {
	s := startMeshTest(t, m)
	t.Run("top", s.countRequests)
	// This comes early, because the connections of a personal intercept stay with the node.
	t.Run("all", s.interceptAll)
	t.Run("personal", s.interceptByKey)
	t.Run("catch", s.catch)
	t.Run("outbound", s.callFromLaptop)
}

func startMeshTest(t *testing.T, mesh mesh) *meshTest {
	m := &meshTest{ns: newNamespace(t)}
	mesh.deploy(t, m.ns)
	m.ann = m.ns.newDeveloper(t, toAnn.name)
	m.local = m.ann.startLocal(t, toAnn.name)
	for from, to := range map[string]string{"api": "web", "web": "api"} {
		wait.For(t, timeout, from+" reaches "+to, func() error {
			out, err := cluster.Kubectl(t.Context(), nil, "-n", m.ns.name, "exec", "deploy/"+from, "-c", "app", "--", "sample", "-get", "http://"+to)
			if err == nil && out != "app" {
				return fmt.Errorf("the response is %q", out)
			}
			return err
		})
		// Otherwise the other steps could pass without the mesh.
		if body, err := get(t.Context(), caller(), "http://"+m.ns.serviceAddress(t, to, 80)); err == nil {
			t.Fatalf("a caller without mutual TLS got %q from %s", body, to)
		}
	}
	dial, address := dialFromPod(t, m.ns.pods(t, "app=api")[0]), m.ns.serviceAddress(t, "web", 80)
	m.http1, m.grpc = dialHTTP1(t, dial, address), dialGRPC(t, dial, address)
	return m
}

// call sends requests of both protocols, of which some need many packets.
func (m *meshTest) call(to recipient) (err error) {
	for _, size := range []int{0, 100_000, 0} {
		err = errors.Join(err, m.http1.call(to, size), m.grpc.call(to, size))
	}
	return err
}

// awaitTakeover waits until requests reach to. The first ones on a pooled connection still reach
// the application, but none may fail.
func (m *meshTest) awaitTakeover(t *testing.T, to recipient) {
	t.Helper()
	for _, call := range []func(recipient, int) error{m.http1.call, m.grpc.call} {
		wait.For(t, timeout, "the pooled connection is taken over", func() error {
			err := call(to, 0)
			if !errors.Is(err, errMisrouted) {
				must(t, err)
			}
			return err
		})
	}
}

// countRequests checks that a request counts once, although four programs handle it.
func (m *meshTest) countRequests(t *testing.T) {
	const requests = 10
	script := fmt.Sprintf("for i in $(seq %d); do sample -get http://web/counted; done; sample -get http://web/last", requests)
	m.ns.kubectl(t, "exec", "deploy/api", "-c", "app", "--", "sh", "-ec", script)
	want := map[string]uint64{"api /counted": requests, "api /last": 1, "web /counted": requests, "web /last": 1}
	wait.For(t, timeout, "top counts each request at both ends", func() error {
		var report requeststats.Report
		r := m.ann.trivet(t, "top", "-o", "json")
		if err := json.Unmarshal([]byte(r.Out), &report); err != nil {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		got := map[string]uint64{}
		for _, route := range report.Routes {
			if route.Name == "/counted" || route.Name == "/last" {
				got[route.Workload.Workload+" "+route.Name] += route.Requests
			}
		}
		if diff := cmp.Diff(want, got); diff != "" {
			return fmt.Errorf("requests by workload and route (-want +got):\n%s", diff)
		}
		return nil
	})
}

// interceptByKey starts an intercept while the proxies' pools have connections.
func (m *meshTest) interceptByKey(t *testing.T) {
	must(t, m.call(toApp))
	source, _, _ := net.SplitHostPort(m.http1.peer)
	p := m.ann.startPersonal(t, "web", "-p", m.local.port, "--key", toAnn.name, "--reconnect")
	keyed := recipient{toAnn.name, "baggage", "trivet=" + toAnn.name}
	m.awaitTakeover(t, keyed)
	for _, to := range []recipient{keyed, toApp} {
		must(t, m.call(to))
	}
	if got, _, _ := net.SplitHostPort(m.http1.peer); got != source {
		t.Errorf("the application sees the source %s, but saw %s before the intercept", got, source)
	}
	m.ann.trySuggestion(t, p)
	interrupt(t, p)
	keyed.name = toApp.name
	must(t, m.call(keyed))
}

func (m *meshTest) catch(t *testing.T) {
	p := harness.Launch(t, m.ann.command(t, "sh", "-c", "exec trivet catch web --status 5xx >&2"))
	awaitOutput(t, p, "Waiting for requests")
	must(t, m.call(toApp))
	m.ns.kubectl(t, "exec", "deploy/api", "-c", "app", "--", "sample", "-get", "http://web/total")
	awaitOutput(t, p, "GET /total: 500")
}

func (m *meshTest) interceptAll(t *testing.T) {
	unmarked := recipient{toAnn.name, toApp.header, toApp.value}
	must(t, m.call(toApp))
	before := m.listConnections(t)
	for _, flags := range [][]string{nil, {"--replace"}} {
		i := m.ann.intercept(t, "all", append([]string{"web", "-p", m.local.port, "--reconnect"}, flags...)...)
		if flags != nil {
			m.ns.awaitPaused(t, m.ns.pods(t, "app=web")[0], true)
		} else {
			m.awaitTakeover(t, unmarked)
		}
		must(t, m.call(unmarked))
		i.Interrupt(t)
		m.ns.awaitPaused(t, m.ns.pods(t, "app=web")[0], false)
		must(t, m.call(toApp))
	}
	// With TPROXY, the proxy's end of the two connections between the proxies has the application's address and port.
	// On a busy machine, net/http itself gives up the one for HTTP/1 if it sees a response before the end of its own write.
	after := m.listConnections(t)
	if lost := slices.DeleteFunc(before, func(a string) bool { return slices.Contains(after, a) }); len(lost) > 1 {
		t.Errorf("the connections from %q have closed", lost)
	}
}

// listConnections returns the local addresses of the connections from the pod of api to the Service web.
func (m *meshTest) listConnections(t *testing.T) []string {
	const script = `netstat -tn | awk -v to="$0" '$5 == to && $6 == "ESTABLISHED" { print $4 }' | sort`
	list := strings.Fields(m.ns.kubectl(t, "exec", "deploy/api", "-c", "app", "--", "sh", "-ec", script, m.ns.serviceAddress(t, "web", 80)))
	if len(list) == 0 {
		t.Fatal("api has no connection to web")
	}
	return list
}

// callFromLaptop gets the application's environment, and a response that only a member of the mesh can get.
func (m *meshTest) callFromLaptop(t *testing.T) {
	_, finish := m.ann.startRun(t, true, "echo $ROLE $(curl -fsS api) $(curl -fsS --http2-prior-knowledge api)")
	finish("app app app")
}
