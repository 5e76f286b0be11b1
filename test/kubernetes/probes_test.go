//go:build e2e

package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// probeFailureTime is long enough for the probes of probedContainer to fail.
const probeFailureTime = 9 * time.Second

// Commands for probedContainer.
const (
	appCommand   = `[sample, -tls, ":8443"]`
	nginxCommand = `[sh, -c, 'echo "$0" >/proxy.conf && exec nginx -e stderr -c /proxy.conf',
  'daemon off; master_process off; user root root; pid /proxy.pid; events {} http { access_log off;
  upstream pool { server 127.0.0.1:8080; keepalive 2; }
  server { listen 8000; proxy_http_version 1.1; proxy_set_header Connection "";
  location / { proxy_pass http://pool; } location /app-health/ { proxy_pass http://pool/healthz/; } } }']`
	tcpProxyCommand = `[sh, -c, "nc -ll -p 9443 -e nc 127.0.0.1 8443 & nc -ll -p 9080 -e nc 127.0.0.1 8080"]`
)

func probedContainer(name, command, liveness, readiness string) string {
	const timing = "periodSeconds: 1, timeoutSeconds: 3, failureThreshold"
	return fmt.Sprintf(`{name: %s, image: $IMAGE, command: %s,
  startupProbe: {%[3]s, %[5]s: 90}, livenessProbe: {%[3]s, %[5]s: 2}, readinessProbe: {%[4]s, %[5]s: 2}}`,
		name, command, liveness, readiness, timing)
}

// deployProbed starts a Deployment with one replica and returns its pod.
func (ns namespace) deployProbed(t *testing.T, name string, containers ...string) corev1.Pod {
	t.Helper()
	ns.apply(t, deployment(name, 1, "containers: ["+strings.Join(containers, ",\n")+"]"))
	ns.awaitRollout(t, "deployment/"+name)
	return ns.pods(t, "app="+name)[0]
}

func awaitProbeWarning(t *testing.T, i *harness.Intercept, text string) {
	t.Helper()
	wait.For(t, timeout, "a warning contains "+text, func() error {
		warnings := i.Events("warning", 0)
		if !slices.ContainsFunc(warnings, func(e harness.Event) bool { return strings.Contains(e.Message, text) }) {
			return fmt.Errorf("warnings are %+v", warnings)
		}
		return nil
	})
}

// awaitPaused waits until the container "app" is paused or running.
func (ns namespace) awaitPaused(t *testing.T, pod corev1.Pod, paused bool) {
	t.Helper()
	wait.For(t, timeout, fmt.Sprint("paused = ", paused), func() error {
		// The command itself may be paused before it ends.
		ctx, cancel := context.WithTimeout(t.Context(), min(timeout/4, time.Minute))
		defer cancel()
		_, err := cluster.Kubectl(ctx, nil, "-n", ns.name, "exec", pod.Name, "-c", "app", "--", "true")
		switch {
		case paused && err == nil:
			return errors.New("container is running")
		case paused && strings.Contains(err.Error(), "paused"):
			return nil
		}
		return err
	})
}

func suspend(t *testing.T, p *localProcess) {
	must(t, p.Signal(syscall.SIGSTOP))
	t.Cleanup(func() { _ = p.Signal(syscall.SIGCONT) })
}

func TestProbesThroughSidecars(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	pod := ns.deployProbed(t, "web",
		probedContainer("app", appCommand, `httpGet: {port: 8000, path: /app-health/app/livez}`,
			`exec: {command: [sh, -c, "wget -qO- http://127.0.0.1:8080/ && wget -qO- http://127.0.0.1:8000/"]}`),
		probedContainer("nginx", nginxCommand, `httpGet: {port: 8000}`, `httpGet: {port: 8000, httpHeaders: [{name: User-Agent, value: checker}]}`),
		probedContainer("tcp", tcpProxyCommand, `grpc: {port: 9080}`, `httpGet: {port: 9443, scheme: HTTPS}`))
	alice, ip := ns.newDeveloper(t, "alice"), pod.Status.PodIP
	local := alice.startLocal(t, "laptop")
	args := []string{"web", "-p", local.port + ":8080", "-p", local.tlsPort + ":8443"}

	i := alice.intercept(t, "web", args...)
	for _, url := range []string{"http://" + ip + ":8000", "http://" + ip + ":9080", "https://" + ip + ":8443", "http://" + ns.serviceAddress(t, "web", 80)} {
		awaitBody(t, url, "laptop")
	}
	awaitProbeWarning(t, i, "TLS connections are not intercepted")

	port := laptopPort()
	forward := cluster.Command(t.Context(), kubetest.Laptop, "kubectl", "-n", ns.name, "port-forward", pod.Name, port+":8080")
	harness.Launch(t, harness.Command{Name: "kubectl", Path: forward.Path, Args: forward.Args[1:]})
	onLaptop := &http.Client{Transport: &http.Transport{DialContext: cluster.Dialer(kubetest.Laptop), DisableKeepAlives: true}}
	wait.Until(t, "kubectl port-forward is intercepted", func() bool {
		body, _ := get(t.Context(), onLaptop, "http://127.0.0.1:"+port)
		return body == "laptop"
	})

	suspend(t, local)
	ns.stayHealthy(t, probeFailureTime)

	i.Interrupt(t)
	r := alice.trivet(t, "intercept", "web", "--all", "-p", local.port+":8080", "--replace")
	if r.Code == 0 || !strings.Contains(r.Out+r.Err, "readiness probe is an exec probe") {
		t.Errorf("--replace with an exec probe: exit %d, %s%s; want a refusal", r.Code, r.Out, r.Err)
	}
}

func TestProbesOfReplacedContainer(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	pod := ns.deployProbed(t, "web",
		probedContainer("nginx", nginxCommand, `tcpSocket: {port: 8080}`, `httpGet: {port: 8000}`),
		probedContainer("app", appCommand, `httpGet: {port: 8443, scheme: HTTPS}`, `grpc: {port: 8080}`))
	alice, url := ns.newDeveloper(t, "alice"), "http://"+ns.serviceAddress(t, "web", 80)
	local := alice.startLocal(t, "laptop")
	i := alice.intercept(t, "web", "web", "-p", local.port, "--replace")
	ns.awaitPaused(t, pod, true)
	must(t, checkBody(t.Context(), "http://"+pod.Status.PodIP+":8000", "laptop"))
	suspend(t, local)
	ns.stayHealthy(t, probeFailureTime)

	// A container that stayed paused would use up the grace period.
	ns.kubectl(t, "delete", "pod", pod.Name, "--grace-period=600", "--timeout", timeout.String())
	ns.awaitRollout(t, "deployment/web")
	pod = ns.pods(t, "app=web")[0]
	ns.awaitPaused(t, pod, true)

	must(t, i.Signal(syscall.SIGKILL))
	ns.awaitPaused(t, pod, false)
	awaitBody(t, url, "app")
	ns.stayHealthy(t, 0)
}

// TestProbesDuringOutages stops the local process, then containerd, then the traffic
// processes, and then all servers.
func TestProbesDuringOutages(t *testing.T) {
	needs.Proof(t)
	ns := newNamespace(t)
	container := probedContainer("app", appCommand, `httpGet: {port: 8080}`, `grpc: {port: 8080}`)
	ns.apply(t, deployment("plain", 1, "containers: ["+container+"]"))
	alice := ns.newDeveloper(t, "alice")
	local := alice.startLocal(t, "laptop")
	replaced := ns.deployProbed(t, "replaced", container)
	ns.awaitRollout(t, "deployment/plain")
	alice.intercept(t, "plain", "plain", "-p", local.port)
	i := alice.intercept(t, "replaced", "replaced", "-p", local.port, "--replace")
	suspend(t, local)

	ns.awaitPaused(t, replaced, true)
	restartContainerd(t, replaced.Spec.NodeName)
	ns.awaitPaused(t, replaced, true)
	ns.stayHealthy(t, 0)

	for _, node := range kubetest.Nodes {
		// The supervisor replaces a process that hangs.
		run(t, node, "sh", "-c", `pid=$(find /var/lib/trivet -name traffic.pid -exec cat {} +) && kill -STOP $pid &&
			while [ -e /proc/$pid ]; do sleep 0.1; done`)
	}
	i.Await(t, timeout, "fallback", 0)
	ns.awaitPaused(t, replaced, true)
	ns.stayHealthy(t, 0)

	scale := func(replicas string) {
		kubectl(t, "-n", kubetest.Namespace, "scale", "statefulset/traffic-manager", "--replicas", replicas)
	}
	t.Cleanup(func() { scale("3"); awaitTrivet(t) })
	scale("0")
	ns.awaitPaused(t, replaced, false)
	ns.stayHealthy(t, probeFailureTime)
}

// restartContainerd restarts the kubelet's containerd, as a package update does. It fails if
// containerd gives up on a container, which the kubelet would replace a minute later.
func restartContainerd(t *testing.T, node string) {
	t.Helper()
	const script = `pid=$(pgrep -fx "containerd --config $0/containerd.toml")
		kill $pid
		while [ -e /proc/$pid ]; do sleep 0.1; done
		cd /
		setsid --fork containerd --config "$0/containerd.toml" </dev/null >"$0/restart.log" 2>&1
		until grep -q 'Start streaming server' "$0/restart.log"; do sleep 0.1; done
		cat "$0/restart.log"`
	if log := run(t, node, "sh", "-ec", script, filepath.Join(cluster.Dir, node)); strings.Contains(log, "Failed to load container") {
		t.Errorf("containerd lost a container:\n%s", log)
	}
}
