//go:build e2e

package containerd_test

import (
	"context"
	"fmt"
	"syscall"
	"testing"

	"github.com/containerd/containerd/v2/core/containers"
	"github.com/containerd/containerd/v2/pkg/oci"
	"github.com/opencontainers/runtime-spec/specs-go"
	"github.com/prometheus/procfs"

	"trivet/node/workload"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// runPod starts the sandbox and the container of a Kubernetes pod that is named like its
// namespace, and returns the container.
func runPod(t *testing.T, d *containerdtest.Daemon, name string, env ...string) *containerdtest.Container {
	t.Helper()
	labels := func(key, value string) map[string]string {
		return map[string]string{
			"io.kubernetes.pod.namespace": name, "io.kubernetes.pod.name": name, "io.kubernetes.pod.uid": name,
			key: value,
		}
	}
	sandbox := d.Run(t, containerdtest.Spec{Namespace: "k8s.io", ID: name + "-sandbox", Labels: labels("io.cri-containerd.kind", "sandbox")})
	netnstest.Connect(t, netnstest.New(t), sandbox.Net(t))
	return d.Run(t, containerdtest.Spec{
		Namespace: "k8s.io", ID: name + "-app", Labels: labels("io.kubernetes.container.name", "app"), Net: sandbox.NetPath(), Port: 8081,
		Options: []oci.SpecOpts{func(_ context.Context, _ oci.Client, _ *containers.Container, spec *oci.Spec) error {
			spec.Process.Env = append(spec.Process.Env, env...) // oci.WithEnv would drop duplicates
			return nil
		}},
	})
}

func (r *fixture) awaitKubernetesPod(uid, desc string, cond func(*workload.Pod) bool) (found *workload.Pod) {
	r.t.Helper()
	wait.Until(r.t, desc, func() bool {
		set, _ := r.Get()
		for _, w := range set.Workloads {
			if w.Namespace == uid && cond(w.Pods[0]) {
				found = w.Pods[0]
			}
		}
		return found != nil
	})
	return found
}

func isServed(p *workload.Pod) bool { return p.Refusal == "" && len(p.Containers) == 1 }

func TestStoppedContainerIsKnown(t *testing.T) {
	t.Parallel()
	d, dir := containerdtest.Start(t), t.TempDir()
	r := startSource(t, d, dir)
	runPod(t, d, "stopped").Stop(t)
	r.awaitKubernetesPod("stopped", "the container is known from events", isServed)
	r.stop()
	startSource(t, d, dir).awaitKubernetesPod("stopped", "the container is known after a restart", isServed)
}

func TestRemappedDockerIsWatched(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	labels := map[string]string{"trivet/namespace": "shop", "trivet/workload": "web"}
	c := d.Run(t, containerdtest.Spec{Namespace: "moby-165536.165536", ID: "web", Labels: labels})
	netnstest.Connect(t, netnstest.New(t), c.Net(t))
	r.awaitKubernetesPod("shop", "the container is known from events", isServed)
	r.stop()
	startSource(t, d, t.TempDir()).awaitKubernetesPod("shop", "the container is known after a restart", isServed)
}

func TestBusyShimAffectsOnlyItsPod(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	proc, err := procfs.NewProc(runPod(t, d, "hung").PID)
	if err != nil {
		t.Fatal(err)
	}
	stat, err := proc.Stat()
	if err == nil {
		err = syscall.Kill(stat.PPID, syscall.SIGSTOP)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Kill(stat.PPID, syscall.SIGCONT) }()
	app := runPod(t, d, "shop")
	r.awaitKubernetesPod("shop", "a new pod is served", isServed)
	r.stop()
	r = startSource(t, d, t.TempDir())
	r.awaitKubernetesPod("shop", "an old pod is served", isServed)
	app.Stop(t)
	r.awaitKubernetesPod("shop", "its container has stopped", func(p *workload.Pod) bool { return p.Containers[0].PID() == 0 })
}

func TestLargeEnvironmentIsLoadedOnDemand(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	// Of the definitions of one name, runc passes on only the last.
	const variables = 10
	env := []string{"TELEPRESENCE_API_PORT=9980"}
	for i := range 5 * variables {
		env = append(env, fmt.Sprintf("V%d=%0100000d", i%variables, 0))
	}
	runPod(t, d, "large", env...)
	runPod(t, d, "small")
	large := r.awaitKubernetesPod("large", "a pod", isServed).Containers[0]
	small := r.awaitKubernetesPod("small", "a pod", isServed).Containers[0]
	if got, err := large.Environment(); err != nil || len(got) < variables {
		t.Errorf("Environment() = %d variables, %v; want all", len(got), err)
	}
	d.Kill(t)
	if got, err := large.Environment(); err == nil || large.APIPort() != "9980" {
		t.Errorf("without containerd: %d variables, %v and API port %q; want an error and the port", len(got), err, large.APIPort())
	}
	if got, err := small.Environment(); err != nil || got["GREETING"] != "small-app" {
		t.Errorf("without containerd: small environment = %v, %v", got, err)
	}
	d.Launch(t)
}

func TestPauseFailsWhileAnExecStarts(t *testing.T) {
	t.Parallel()
	d := containerdtest.Start(t)
	r := startSource(t, d, t.TempDir())
	// The sidecar shares the shim, and has the arguments of "runc exec".
	runWithImpostor := func(id string, opts ...oci.SpecOpts) (*containerdtest.Container, string) {
		shim := oci.WithAnnotations(map[string]string{"io.containerd.runc.v2.group": id})
		c := d.Run(t, containerdtest.Spec{ID: id, Labels: map[string]string{"trivet/workload": id}, Options: []oci.SpecOpts{shim}})
		netnstest.Connect(t, netnstest.New(t), c.Net(t))
		d.Run(t, containerdtest.Spec{ID: id + "-sidecar", Options: append(opts, shim, oci.WithProcessArgs("/greeter", "exec", id))})
		return c, r.awaitPod(id, "a pod", exists).UID
	}
	web, webUID := runWithImpostor("web")
	// Only in the runtime's PID namespace does it pass for runc.
	slow, slowUID := runWithImpostor("slow", oci.WithHostNamespace(specs.PIDNamespace))
	r.replace(webUID, "web")
	if err := <-r.Replace(slowUID, []string{"slow"}); err == nil {
		t.Error("the pause succeeded during an exec that never starts")
	}
	r.replace(slowUID)
	if slow, web := slow.Status(t), web.Status(t); slow != "running" || web != "paused" {
		t.Errorf("the containers are %s and %s, want running and paused", slow, web)
	}
}
