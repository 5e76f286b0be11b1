//go:build e2e

package kubernetes

import (
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// probes maps each workload of TestLifecycle to its liveness and readiness probe, which
// uses the intercepted port.
var probes = map[string]string{
	"checkout": `httpGet: {port: 8080, path: /healthz}`,
	"https":    `httpGet: {port: 8443, scheme: HTTPS}`,
	"tcp":      `tcpSocket: {port: 8080}`,
	"grpc":     `grpc: {port: 8080}`,
	"exec":     `exec: {command: [wget, -qO-, "http://127.0.0.1:8080/"]}`,
}

// The preStop hook gives kube-proxy time to remove the endpoint.
const probedPod = `containers: [{name: app, image: $IMAGE, command: [sample, -tls, ":8443"],
  lifecycle: {preStop: {sleep: {seconds: 3}}},
  livenessProbe: {%[1]s, periodSeconds: 3, timeoutSeconds: 3},
  readinessProbe: {%[1]s, periodSeconds: 3, timeoutSeconds: 3}}]`

// lifecycle is the state that the steps of TestLifecycle share.
type lifecycle struct {
	shop         namespace
	alice, admin *user
	local        *localProcess
	intercept    *harness.Intercept
	url          string // of the Service checkout
}

// TestLifecycle follows an installation from "helm install" to "helm uninstall", with
// one intercept running throughout. It includes the quick start, and is also
// "make demo-kubernetes".
func TestLifecycle(t *testing.T) {
	needs.Proof(t)
	narrate(t, "Starting Kubernetes with two kubelets.\n\n$ %s", loadInstallCommand(t))
	l := &lifecycle{shop: createNamespace(t, metav1.ObjectMeta{Name: "shop"})}
	narrate(t, "%s", kubectl(t, "-n", kubetest.Namespace, "get", "pods"))
	l.startIntercept(t)

	t.Run("breakpoint", l.stopLocalProcess)
	t.Run("failover", l.deleteLeader)
	t.Run("upgrade", l.upgrade)
	t.Run("rollout", l.rollWorkload)
	t.Run("module", l.deployModule)
	t.Run("logs", l.readLogs)
	t.Run("rows", l.keepRows)
	t.Run("uninstall", l.uninstall)
	narrate(t, "\nDemo passed.")
}

// narrate prints a line of the demo, unless the test has failed.
func narrate(t *testing.T, format string, args ...any) {
	if *demo && !t.Failed() {
		fmt.Println(strings.TrimRight(fmt.Sprintf(format, args...), "\n"))
	}
}

func (l *lifecycle) startIntercept(t *testing.T) {
	l.shop.apply(t, deployment("checkout", 2, fmt.Sprintf(probedPod, probes["checkout"])))
	l.alice, l.admin = newUser(t, "alice", l.shop.name), newAdmin(t)
	l.admin.runBlock(t, loadQuickStart(t, "check"))
	grantAccess(t)
	l.local = l.alice.startLocal(t, "laptop")
	l.shop.awaitRollout(t, "deployment/checkout")
	l.url = "http://" + l.shop.serviceAddress(t, "checkout", 80)
	awaitBody(t, l.url, "app")

	narrate(t, "\nAlice has a kubeconfig and one RoleBinding. Her laptop reaches only the API server.")
	l.debugRequest(t)
	l.runWithKey(t)
	narrate(t, "$ trivet intercept svc/checkout -p %s:80 --all", l.local.port)
	l.intercept = l.alice.intercept(t, "checkout", "svc/checkout", "-p", l.local.port+":80")
	must(t, checkBody(t.Context(), l.url, "laptop"))
	narrate(t, "ok: requests to both replicas reach the laptop")
}

func (l *lifecycle) stopLocalProcess(t *testing.T) {
	pause := needs.Scale(20*time.Second, time.Minute) // three failed probes take 12 s at most
	narrate(t, "\nStopping the local process for %s, under HTTP, HTTPS, TCP, gRPC and exec probes.", pause)
	ports := map[string]string{
		"https": l.local.tlsPort + ":8443", "tcp": l.local.port, "grpc": l.local.port, "exec": l.local.port,
	}
	for name := range ports {
		l.shop.apply(t, deployment(name, 1, fmt.Sprintf(probedPod, probes[name])))
		t.Cleanup(func() { l.shop.kubectl(t, "delete", "deployment", name, "--wait=false") })
	}
	l.shop.awaitRollout(t, "deployment")
	for name, port := range ports {
		l.alice.intercept(t, name, "deploy/"+name, "-p", port)
		url := "http://" + l.shop.serviceAddress(t, name, 80)
		if name == "https" {
			url = "https://" + l.shop.pods(t, "app=https")[0].Status.PodIP + ":8443"
		}
		awaitBody(t, url, "laptop")
	}

	must(t, l.local.Signal(syscall.SIGSTOP))
	defer func() { must(t, l.local.Signal(syscall.SIGCONT)) }()
	l.shop.stayHealthy(t, pause)
	ready := l.shop.kubectl(t, "get", "endpointslices", "-o", "jsonpath={..conditions.ready}")
	if want := len(ports) + 2; strings.Count(ready, "true") != want {
		t.Errorf("endpoints ready = %q, want true %d times", ready, want)
	}
	narrate(t, "%s\nok: 0 restarts, and every endpoint stayed ready", l.shop.kubectl(t, "get", "pods"))
}

func (l *lifecycle) deleteLeader(t *testing.T) {
	leader := harness.JSON[struct{ Leader string }](t, l.admin.readStatus(t)).Leader
	narrate(t, "\nDeleting the leader during a download.\n$ kubectl -n trivet delete pod %s", leader)
	finish := startDownload(t, l.url, "laptop")
	kubectl(t, "-n", kubetest.Namespace, "delete", "pod", leader)
	finish()
	narrate(t, "ok: %d MiB arrived with the right checksum", downloadSize>>20)
	awaitTrivet(t)
}

func (l *lifecycle) upgrade(t *testing.T) {
	narrate(t, "\nUpgrading servers and nodes under load.\n$ helm upgrade trivet deploy/helm/trivet -n trivet --reuse-values --set image.tag=next")
	must(t, cluster.LoadTrivet(t.Context(), "next"))
	checkReplacement, checkRecording, finishForwarded := l.startReplacement(t), l.startRecording(t), l.startForwardedDownload(t)
	finish, stop := startDownload(t, l.url, "laptop"), startLoad(t, l.url)
	run(t, kubetest.Laptop, "helm", "upgrade", "trivet", cluster.Chart(), "-n", kubetest.Namespace, "--reuse-values", "--set", "image.tag=next")
	awaitUpgrade(t, "next")
	finish()
	finishForwarded()
	wait.For(t, timeout, "only the new pods remain", func() error {
		images := kubectl(t, "-n", kubetest.Namespace, "get", "pods", "-o", "jsonpath={..spec.containers[0].image}")
		if strings.Count(images, ":next") != len(strings.Fields(images)) {
			return fmt.Errorf("images are %s", images)
		}
		return nil
	})
	results := stop()
	if len(results) != 1 || results["laptop"] == 0 {
		t.Errorf("responses = %v, want only laptop\nevents: %+v", results, l.intercept.Events("warning", 0))
	}
	checkReplacement()
	checkRecording()
	narrate(t, "ok: all %d requests reached the laptop, and the open download completed", results["laptop"])
}

func (l *lifecycle) rollWorkload(t *testing.T) {
	narrate(t, "\n$ kubectl rollout restart deployment/checkout")
	stop := startLoad(t, l.url)
	l.shop.kubectl(t, "rollout", "restart", "deployment/checkout")
	l.shop.awaitRollout(t, "deployment/checkout")
	awaitBody(t, l.url, "laptop")
	// A new pod can become ready before its node has armed the intercept.
	results := stop()
	for result, n := range results {
		if result != "laptop" && result != "app" {
			t.Errorf("%d requests failed: %s", n, result)
		}
	}
	narrate(t, "ok: the intercept moved to the new pods; %d requests reached the laptop, %d the application", results["laptop"], results["app"])
}

func (l *lifecycle) deployModule(t *testing.T) {
	narrate(t, "\nRecording program executions on every node.\n$ trivet module deploy exec-snoop")
	l.admin.mustTrivet(t, "module", "deploy", "exec-snoop")
	l.shop.kubectl(t, "exec", "deployment/checkout", "--", "whoami")
	const query = `SELECT command FROM "exec-snoop" WHERE command = 'whoami' LIMIT 1`
	wait.For(t, timeout, "the module records a command", func() error {
		r := l.admin.trivet(t, "sql", query)
		if r.Code != 0 || !strings.Contains(r.Out, "whoami") {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		narrate(t, "$ trivet sql %q\n%s", query, r.Out)
		return nil
	})
}

func (l *lifecycle) readLogs(t *testing.T) {
	pod := l.shop.pods(t, "app=checkout")[0]
	args := []string{"debug", "logs", "--node", pod.Spec.NodeName, "containers." + pod.Namespace + "." + pod.Name + ".app"}
	out := l.admin.mustTrivet(t, args...)
	if !strings.Contains(out, "listening on") {
		t.Errorf("logs = %q, want the sample's first line", out)
	}
	narrate(t, "\n$ trivet %s\n%s", strings.Join(args, " "), out)
}

// keepRows ends the node pods in each way. No node loses its rows.
func (l *lifecycle) keepRows(t *testing.T) {
	const marker = "/var/lib/trivet/rows/marker"
	for _, node := range kubetest.Nodes {
		run(t, node, "touch", marker)
	}
	for _, how := range []string{"--wait", "--force"} {
		installation.kubectl(t, "delete", "pod", "-l", nodeSelector, how)
		installation.kubectl(t, "wait", "--for=create", "pod", "-l", nodeSelector, "--timeout", timeout.String())
		installation.kubectl(t, "wait", "--for=condition=Ready", "pod", "-l", nodeSelector, "--timeout", timeout.String())
	}
	installation.kubectl(t, "rollout", "restart", "daemonset/trivet-node")
	awaitTrivet(t)
	run(t, kubetest.Node2, "test", "-e", marker)

	excluded := installation.kubectl(t, "get", "pod", "-l", nodeSelector, "--field-selector", "spec.nodeName="+kubetest.Node2, "-o", "name")
	kubectl(t, "label", "node", kubetest.Node2, "trivet.dev/exclude=true")
	installation.kubectl(t, append([]string{"wait", "--for=delete", "--timeout", timeout.String()}, strings.Fields(excluded)...)...)
	run(t, kubetest.Node2, "test", "-e", marker)
	kubectl(t, "label", "node", kubetest.Node2, "trivet.dev/exclude-")
	wait.For(t, timeout, "both nodes serve again", func() error { return checkBody(t.Context(), l.url, "laptop") })
	awaitTrivet(t)
	run(t, kubetest.Node1, "test", "-e", marker)
}

// nodeOnlyFile matches the entries of a state directory that describe only the node and the servers, and the audit log.
var nodeOnlyFile = regexp.MustCompile(
	`^(credentials|addresses|known-\w+|sockets|\.probe|paused\.yaml|instances\.json|debug-audit\.jsonl|.*(lock|\.pid|\.addr|\.log))$`)

func checkNoUserData(t *testing.T, node string) error {
	if left := slices.DeleteFunc(strings.Fields(run(t, node, "ls", "-A", "/var/lib/trivet")), nodeOnlyFile.MatchString); len(left) > 0 {
		return fmt.Errorf("%s still has %v", node, left)
	}
	return nil
}

func (l *lifecycle) uninstall(t *testing.T) {
	narrate(t, "\nUninstalling with an intercept, a replaced container and a module in place.\n$ helm uninstall trivet -n trivet")
	const auditLog = "/var/lib/trivet/debug-audit.jsonl"
	replaced := l.shop.deploySample(t, "replaced", 1)
	l.alice.intercept(t, "replaced", "replaced", "-p", l.local.port, "--replace")
	awaitBody(t, replaced, "laptop")
	awaitTraceRemoved := l.startTrace(t)
	objects := listBPFObjects(t)
	for _, node := range kubetest.Nodes {
		run(t, node, "touch", auditLog)
	}

	discardInstallation()
	run(t, kubetest.Laptop, "helm", "uninstall", "trivet", "-n", kubetest.Namespace)
	awaitBody(t, l.url, "app")
	awaitBody(t, replaced, "app")
	for _, object := range objects {
		wait.For(t, timeout, "the kernel frees "+object, func() error { return checkFreed(object) })
	}
	awaitTraceRemoved()
	awaitCleanNodes(t)
	for _, node := range kubetest.Nodes {
		must(t, checkNoUserData(t, node))
		run(t, node, "test", "-e", auditLog)
	}
	// The CA and the claims remain, and bind a new installation.
	checkValues(t, "install", map[string]string{
		"node.stateDir=/data":     "",
		"clusterName=other":       "clusterName must stay kubernetes,",
		"server.storage.size=3Gi": "server.storage would have no effect",
	})
	l.shop.stayHealthy(t, 0)
	narrate(t, "ok: both applications serve again, and the stored rows and all %d BPF objects are gone", len(objects))
}

// listBPFObjects returns the programs, maps and links that trivet holds on the nodes, as
// lines of /proc/PID/fdinfo.
func listBPFObjects(t *testing.T) []string {
	const script = `for p in /proc/[0-9]*; do
		[ "$(readlink $p/exe)" != /trivet ] || cat $p/fdinfo/*
	done | sort -u | grep -E '^(prog|map|link)_id:'`
	var objects []string
	for _, node := range kubetest.Nodes {
		objects = append(objects, strings.Split(run(t, node, "sh", "-c", script), "\n")...)
	}
	return objects
}

func checkFreed(object string) error {
	var kind string
	var id uint32
	_, err := fmt.Sscan(object, &kind, &id)
	var handle io.Closer
	switch {
	case err != nil:
	case kind == "prog_id:":
		handle, err = ebpf.NewProgramFromID(ebpf.ProgramID(id))
	case kind == "map_id:":
		handle, err = ebpf.NewMapFromID(ebpf.MapID(id))
	default:
		handle, err = link.NewFromID(link.ID(id))
	}
	switch {
	case err == nil:
		return errors.Join(errors.New("still exists"), handle.Close())
	case errors.Is(err, os.ErrNotExist):
		return nil
	}
	return err
}
