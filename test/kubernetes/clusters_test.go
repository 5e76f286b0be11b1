//go:build e2e

package kubernetes

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/types"

	"trivet/internal/kube/kubeapi"
	"trivet/internal/timing/retry"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestAwkwardCluster installs, upgrades and drains on a cluster with Pod Security baseline, no
// default StorageClass, one worker, full nodes, and nodes that cannot run trivet.
func TestAwkwardCluster(t *testing.T) {
	needs.Proof(t)
	startCluster(t)
	t.Cleanup(discardInstallation)
	t.Cleanup(func() { logPodsOnFailure(t, kubetest.Namespace) })
	change := func(script, undo string) {
		t.Cleanup(func() { run(t, kubetest.Laptop, "sh", "-ec", undo) })
		run(t, kubetest.Laptop, "sh", "-ec", script)
	}
	const label = "kubectl label --overwrite namespace trivet pod-security.kubernetes.io/enforce="
	const annotate = "kubectl annotate --overwrite storageclass local storageclass.kubernetes.io/is-default-class="
	change("kubectl get namespace trivet || kubectl create namespace trivet; "+label+"baseline", label+"privileged")
	change(annotate+"false", annotate+"true")
	change("kubectl taint node node-2 node-role.kubernetes.io/control-plane:NoSchedule", "kubectl taint node node-2 node-role.kubernetes.io/control-plane-")
	change(`echo '{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "broken"}, "provisioner": "example.com/none"}' `+
		`| kubectl create -f -`,
		"kubectl delete storageclass broken")
	addFakeNodes(t)
	fillNode(t, kubetest.Node2)

	err := cluster.Install(t.Context(), harness.Binary(t))
	if err == nil {
		t.Fatal("the chart was installed in spite of Pod Security")
	}
	run(t, kubetest.Laptop, "sh", "-ec", findRepair(t, err, `kubectl label .*`))
	must(t, cluster.LoadTrivet(t.Context(), "first"))
	helm := func(args string) (string, error) {
		verb, flags, _ := strings.Cut(args, " ")
		return cluster.Run(t.Context(), kubetest.Laptop, slices.Concat(
			[]string{
				"helm", verb, "trivet", cluster.Chart(), "-n", "trivet", "--timeout", (2 * timeout).String(),
				"--set", "image.repository=localhost/trivet,image.tag=first",
			},
			strings.Fields(flags))...)
	}
	_, err = helm("install --wait --set node.nodeSelector.pool=crio")
	findRepair(t, err, `only on nodes with containerd.*cri-o://`)
	_, err = helm("install --wait")
	run(t, kubetest.Laptop, "sh", "-ec", findRepair(t, err, `kubectl label nodes crio .*`))
	_, err = helm("install --wait")
	useLocal := findRepair(t, err, `--set server.storage.className=local`)

	// The first choice of a class is wrong.
	_, err = helm("install " + findRepair(t, err, `--set server.storage.className=broken`))
	must(t, err)
	admin := newAdmin(t)
	wait.For(t, timeout, "status says why the servers are pending", func() error {
		if r := admin.trivet(t, "status"); !strings.Contains(r.Err, "is Pending") || !strings.Contains(r.Err, "PersistentVolumeClaims") {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	_, err = helm("upgrade --wait " + useLocal)
	run(t, kubetest.Laptop, "sh", "-ec", findRepair(t, err, `kubectl -n trivet delete .*`))
	notes, err := helm("upgrade " + useLocal) // --wait would wait for the dead node
	must(t, err)
	for _, want := range []string{"when they have room: crowded.", "when they return: dead."} {
		if !strings.Contains(notes, want) {
			t.Errorf("the notes lack %q:\n%s", want, notes)
		}
	}
	awaitNodePods(t, "first")
	testNodesComeAndGo(t, admin)
	run(t, kubetest.Laptop, "sh", "-ec", regexp.MustCompile(`kubectl label nodes .*`).FindString(notes))
	_, err = helm("upgrade --wait " + useLocal)
	must(t, err)
	t.Log("installed")

	_, err = helm("upgrade --set server.storage.className=broken")
	findRepair(t, err, `cannot change once the servers may have data`)

	fillNode(t, kubetest.Node1)
	must(t, cluster.LoadTrivet(t.Context(), "second"))
	_, err = helm("upgrade --wait --set image.tag=second " + useLocal)
	must(t, err)
	awaitNodePods(t, "second")
	if phases := kubectl(t, "get", "pod", "filler-node-1", "filler-node-2", "-o", "jsonpath={..phase}"); phases != "Running Running" {
		t.Errorf("the applications are %q, want them running", phases)
	}
	t.Log("upgraded")

	change("kubectl drain node-1 --ignore-daemonsets --force --timeout "+timeout.String(),
		"kubectl uncordon node-1; kubectl -n kube-system rollout status deployment/coredns")
}

// findRepair returns the part of a refusal that matches pattern.
func findRepair(t *testing.T, err error, pattern string) string {
	t.Helper()
	_, output, _ := strings.Cut(fmt.Sprint(err), "exit status") // after the command line
	repair := regexp.MustCompile(pattern).FindString(output)
	if repair == "" {
		t.Fatalf("got %v, want a refusal with %q", err, pattern)
	}
	return repair
}

// testNodesComeAndGo changes the nodes under an installation that was made while one was dead.
func testNodesComeAndGo(t *testing.T, admin *user) {
	ns := namespace{"default"}
	t.Cleanup(func() { kubectl(t, "delete", "pods", "-l", "app=stranded", "--force", "--ignore-not-found") })
	for node, want := range map[string]string{"crowded": "is on node crowded, which does not run trivet", "crio": "trivet needs containerd"} {
		pod := "on-" + node
		ns.apply(t, labelledPod(pod, "stranded", "", "nodeName: "+node))
		kubectl(t, "patch", "pod", pod, "--subresource=status", "-p", `{"status": {"podIP": "192.0.2.1", "podIPs": [{"ip": "192.0.2.1"}]}}`)
		wait.For(t, timeout, "list names "+pod, func() error { return admin.checkOutput(t, "list "+pod, want) })
		must(t, admin.checkRefused(t, want, "run", pod, "--network", "proxy", "-p", "9000:8080", "--", "true"))
	}
	must(t, admin.checkOutput(t, "doctor", "trivet does not run on this node, so it cannot serve its pods", "whose container runtime is cri-o"))
	kubectl(t, "delete", "pods", "-l", "app=stranded", "--force")

	// To a DaemonSet, a node with a new taint and no pod is one of a new pool.
	kubectl(t, "taint", "node", kubetest.Node2, "pool=new:NoSchedule")
	installation.kubectl(t, "delete", "pods", "-l", nodeSelector, "--field-selector", "spec.nodeName="+kubetest.Node2)
	awaitNodePods(t, "first")
	kubectl(t, "taint", "node", kubetest.Node2, "pool-")

	kubectl(t, "label", "node", kubetest.Node2, "trivet.dev/exclude=true")
	wait.For(t, 2*timeout, "a node that is left out counts as one without trivet", func() error {
		if r := admin.trivet(t, "doctor"); r.Code != 0 || !strings.Contains(r.Out, "is on node node-2, which does not run trivet") {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	kubectl(t, "label", "node", kubetest.Node2, "trivet.dev/exclude-")
	awaitNodePods(t, "first")
}

// awaitNodePods waits until exactly the real nodes have a ready pod, which runs the tag.
func awaitNodePods(t *testing.T, tag string) {
	t.Helper()
	wait.For(t, 2*timeout, "every node has its pod", func() error {
		var got []string
		for _, pod := range installation.pods(t, nodeSelector) {
			if ready := len(pod.Status.ContainerStatuses) > 0 && pod.Status.ContainerStatuses[0].Ready; ready {
				got = append(got, pod.Spec.NodeName+" "+pod.Spec.Containers[0].Image)
			}
		}
		slices.Sort(got)
		if want := []string{"node-1 localhost/trivet:" + tag, "node-2 localhost/trivet:" + tag}; !slices.Equal(got, want) {
			return fmt.Errorf("node pods = %q, want %q", got, want)
		}
		return nil
	})
}

// fillNode starts a pod that requests all remaining CPU of a node.
func fillNode(t *testing.T, name string) {
	var node corev1.Node
	must(t, cluster.Admin.Get(t.Context(), kubeapi.Nodes, "", name, &node))
	var pods corev1.PodList
	must(t, cluster.Admin.REST(kubeapi.Pods).Get().Resource("pods").Param("fieldSelector", "spec.nodeName="+name).Do(t.Context()).Into(&pods))
	free := node.Status.Allocatable.Cpu().MilliValue()
	for _, pod := range pods.Items {
		free -= pod.Spec.Containers[0].Resources.Requests.Cpu().MilliValue()
	}
	t.Cleanup(func() { kubectl(t, "delete", "pod", "filler-"+name, "--ignore-not-found") })
	namespace{"default"}.apply(t, fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata: {name: filler-%[1]s}
spec: {nodeName: %[1]s, terminationGracePeriodSeconds: 1,
  containers: [{name: app, image: $IMAGE, command: [sample], resources: {requests: {cpu: %dm}}}]}`, name, free))
	kubectl(t, "wait", "--for=condition=Ready", "pod/filler-"+name, "--timeout", timeout.String())
}

// addFakeNodes adds nodes on which no pod ever starts. All but "dead" report that they are ready.
func addFakeNodes(t *testing.T) {
	const linux = "kubernetes.io/os: linux, kubernetes.io/arch: amd64"
	var (
		manifest string
		alive    []string
	)
	for _, n := range []struct{ name, labels, runtime, pods string }{
		{"dead", linux, "containerd", "110"},
		{"crowded", linux, "containerd", "0"},
		{"crio", linux + ", pool: crio", "cri-o", "110"},
		{"fargate", linux + ", eks.amazonaws.com/compute-type: fargate", "containerd", "110"},
		{"virtual", linux + ", type: virtual-kubelet", "containerd", "110"},
		{"windows", "kubernetes.io/os: windows, kubernetes.io/arch: amd64", "containerd", "110"},
		{"mainframe", "kubernetes.io/os: linux, kubernetes.io/arch: s390x", "containerd", "110"},
	} {
		manifest += fmt.Sprintf(`
---
apiVersion: v1
kind: Node
metadata: {name: %s, labels: {fake: "true", %s}}
spec: {taints: [{key: fake, effect: NoSchedule}]}
status: {nodeInfo: {containerRuntimeVersion: "%s://1"}, capacity: {cpu: "8", memory: 8Gi, pods: %q},
  conditions: [{type: Ready, status: Unknown}]}`, n.name, n.labels, n.runtime, n.pods)
		if n.name != "dead" {
			alive = append(alive, n.name)
		}
	}
	t.Cleanup(func() { kubectl(t, "delete", "nodes", "-l", "fake") })
	namespace{"default"}.apply(t, manifest)

	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() { reportReady(t.Context(), alive) })
	// Every new node is tainted for a moment, so the number of taints alone proves nothing.
	wait.For(t, timeout, "only the dead node has the taint of one", func() error {
		const keys = `{.spec.taints[?(@.effect=="NoSchedule")].key}`
		taints := kubectl(t, "get", "nodes", "-o", `jsonpath={range .items[*]}{.metadata.name}: `+keys+`; {end}`)
		if strings.Count(taints, "node.kubernetes.io/") != 1 || !regexp.MustCompile(`dead: [^;]*/unreachable`).MatchString(taints) {
			return fmt.Errorf("the taints are %s", taints)
		}
		return nil
	})
}

// reportReady sends the heartbeats of kubelets until ctx is done.
func reportReady(ctx context.Context, nodes []string) {
	for delay := time.Duration(0); retry.Sleep(ctx, delay) == nil; delay = 5 * time.Second {
		patch := fmt.Appendf(nil, `{"status": {"conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": %q}]}}`, time.Now().Format(time.RFC3339))
		for _, name := range nodes {
			// The next heartbeat makes up for a failure.
			cluster.Admin.REST(kubeapi.Nodes).Patch(types.MergePatchType).Resource("nodes").Name(name).SubResource("status").Body(patch).Do(ctx)
		}
	}
}
