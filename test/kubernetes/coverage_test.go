//go:build e2e

package kubernetes

import (
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// connectGuest networks a pod as Kata Containers does: eth0 keeps its address, and tc sends
// every frame on to a guest, here a second network namespace.
func connectGuest(t *testing.T, pod corev1.Pod) {
	t.Helper()
	pids, err := cluster.FindProcesses(pod.Spec.NodeName, func(args []string) bool { return args[len(args)-1] == pod.Name })
	if err != nil || len(pids) != 1 {
		t.Fatalf("the processes of pod %s are %v: %v", pod.Name, pids, err)
	}
	const script = `
		ip link add tap0 up type veth peer name eth0 netns "$0"
		tc qdisc add dev eth0 ingress
		tc filter add dev eth0 parent ffff: protocol all u32 match u8 0 0 action mirred egress redirect dev tap0`
	cmd := exec.CommandContext(t.Context(), "nsenter", "--target", strconv.Itoa(pids[0]), "--net", "sh", "-ec", script, netnstest.New(t).Path)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("connect the guest: %v: %s", err, out)
	}
}

// checkOutput returns an error unless the output of a CLI command has all of wants.
func (u *user) checkOutput(t *testing.T, command string, wants ...string) error {
	t.Helper()
	r := u.trivet(t, strings.Fields(command)...)
	for _, want := range wants {
		if !strings.Contains(r.Out+r.Err, want) {
			return fmt.Errorf("trivet %s: exit %d, and no %q in:\n%s%s", command, r.Code, want, r.Out, r.Err)
		}
	}
	return nil
}

// labelledPod returns a pod of the sample program with the label app. A ReplicaSet can adopt it.
func labelledPod(name, app, labels, fields string) string {
	return fmt.Sprintf(`
---
apiVersion: v1
kind: Pod
metadata: {name: %[1]s, labels: {app: %[2]s, %[3]s}}
spec: {terminationGracePeriodSeconds: 1, containers: [{name: app, image: $IMAGE, command: [sample, -name, %[1]s]}], %[4]s}
`, name, app, labels, fields)
}

func TestSandboxedPods(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	// Neither the name of the second class nor its handler gives it away.
	known, unknown := "kata-"+ns.name, "secure-"+ns.name
	for _, class := range []string{known, unknown} {
		ns.apply(t, "{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: "+class+"}, handler: runc}")
		t.Cleanup(func() { kubectl(t, "delete", "runtimeclass", class) })
	}
	guest := "guest-" + ns.name
	ns.apply(t, labelledPod("ledger", "ledger", "", "runtimeClassName: "+known)+
		labelledPod(guest, "web", "", "runtimeClassName: "+unknown)+labelledPod("plain", "web", "", "runtimeClassName: "+unknown))
	ns.kubectl(t, "wait", "pods", "--all", "--for", "condition=Ready", "--timeout", timeout.String())
	ns.apply(t, controllerManifest("apps/v1", "ReplicaSet", "web", "web", "replicas: 2"))
	ns.awaitWorkloads(t, dev, "Pod/ledger 1/1", "ReplicaSet/web 2/2")

	refusal := "pod ledger runs in a virtual machine or sandbox (runtime " + known + ")"
	must(t, dev.checkOutput(t, "list", refusal))
	for _, command := range []string{
		"intercept ledger --all -p 9000:8080", "catch ledger -p 8080", "connect ledger 9000:8080",
		"run ledger --network proxy -p 9000:8080 -- true", "run ledger --network proxy -- true",
	} {
		// A command that has waited in vain appends its timeout.
		must(t, dev.checkRefused(t, refusal+", so trivet cannot see its traffic\n", strings.Fields(command)...))
	}
	must(t, dev.checkOutput(t, "status ledger", refusal))
	must(t, dev.checkOutput(t, "doctor", refusal))

	// A RuntimeClass alone is no reason to refuse a pod.
	i := dev.intercept(t, "web", "web", "-p", dev.startLocal(t, "laptop").port+":8080")
	for _, pod := range ns.pods(t, "app=web") {
		must(t, checkBody(t.Context(), "http://"+pod.Status.PodIP+":8080", "laptop"))
		if pod.Name == guest {
			connectGuest(t, pod)
			// A real sandbox is connected before it starts. This gives the node the event of a start.
			ns.apply(t, labelledPod("later", "later", "", "nodeName: "+pod.Spec.NodeName))
		}
	}
	refusal = "pod " + guest + " runs in a virtual machine or sandbox (runtime " + unknown + ")"
	wait.For(t, timeout, "status names the pod", func() error { return dev.checkOutput(t, "status", "partial", refusal) })
	wait.For(t, timeout, "the owner is told", func() error {
		if events := fmt.Sprint(i.Events("warning", 0)); !strings.Contains(events, refusal) {
			return fmt.Errorf("the warnings are %s", events)
		}
		return nil
	})
	must(t, dev.checkRefused(t, refusal, "intercept", "pod/"+guest, "--all", "-p", "9000:9090"))
	i.Interrupt(t)
	must(t, dev.checkOutput(t, "intercept web --all -p 9000:8080 -- true", "using pod plain", "covers 1 of 2 pods"))
}

// TestServiceSelectsSomePods has the pods and Services of a blue-green rollout.
func TestServiceSelectsSomePods(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	ns.apply(t, labelledPod("blue", "pay", "color: blue", "")+labelledPod("green", "pay", "color: green", "")+
		serviceManifest("pay", "pay, color: blue", "8080")+serviceManifest("preview", "pay, color: green", "8080"))
	stable, preview := "http://"+ns.serviceAddress(t, "pay", 80), "http://"+ns.serviceAddress(t, "preview", 80)
	awaitBody(t, stable, "blue")
	awaitBody(t, preview, "green")
	ns.apply(t, controllerManifest("apps/v1", "ReplicaSet", "pay", "pay", "replicas: 2"))
	ns.awaitWorkloads(t, dev, "ReplicaSet/pay 2/2")

	i := dev.intercept(t, "preview", "svc/preview", "-p", dev.startLocal(t, "laptop").port)
	must(t, checkBody(t.Context(), preview, "laptop"))
	must(t, checkBody(t.Context(), stable, "blue"))
	if warnings := i.Events("warning", 0); len(warnings) > 0 {
		t.Errorf("the warnings are %v, want none", warnings)
	}
	must(t, dev.checkOutput(t, "status svc/pay", "every request goes to the application"))
	must(t, dev.checkOutput(t, "status pay", "of the pods behind svc/preview", "any other pod of pay: every request goes to the application"))

	// The intercept follows the Service, in both directions.
	selectColor := func(service, color string) {
		ns.kubectl(t, "patch", "service", service, "-p", `{"spec": {"selector": {"color": "`+color+`"}}}`)
	}
	selectColor("pay", "green")
	selectColor("preview", "none")
	i.Await(t, timeout, "no-agent", 0)
	must(t, dev.checkOutput(t, "status", "no pods: svc/preview selects no running pod"))
	awaitBody(t, stable, "green")
	selectColor("preview", "blue")
	awaitBody(t, preview, "laptop")
	must(t, checkBody(t.Context(), stable, "green"))

	ns.apply(t, labelledPod("next", "other", "color: blue", ""))
	ns.kubectl(t, "patch", "service", "preview", "-p", `{"spec": {"selector": {"app": "other"}}}`)
	ns.kubectl(t, "wait", "pod/next", "--for", "condition=Ready", "--timeout", timeout.String())
	awaitBody(t, "http://"+ns.pods(t, "app=other")[0].Status.PodIP+":8080", "laptop")
	wait.For(t, timeout, "status follows the Service to another workload", func() error { return dev.checkOutput(t, "status", " active") })
}
