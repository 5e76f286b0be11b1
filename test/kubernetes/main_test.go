//go:build e2e

package kubernetes

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
)

// timeout bounds every wait. Only a failing test reaches it. TestVirtualNode raises it.
var timeout = 90 * time.Second

var demo = flag.Bool("demo", false, "describe each step of TestLifecycle, and fail instead of skipping")

// cluster is set by setup.
var cluster *kubetest.Cluster

var shared struct {
	sync.Mutex
	installed bool
	err       error
}

func TestMain(m *testing.M) {
	// Parallel tests mostly wait for the kubelet, so the number of CPUs is too low a default.
	_ = flag.Set("test.parallel", "5")
	code := harness.Main(m)
	if cluster != nil {
		if err := cluster.Close(); err != nil {
			fmt.Fprintln(os.Stderr, "stop Kubernetes:", err)
			code = 1
		}
	}
	os.Exit(code)
}

// startCluster starts the cluster, unless an earlier test has done so.
func startCluster(t *testing.T) {
	t.Helper()
	needs.Machine(t)
	shared.Lock()
	defer shared.Unlock()
	if cluster == nil && shared.err == nil {
		cluster, shared.err = kubetest.Start(context.Background())
	}
	switch {
	case errors.Is(shared.err, kubetest.ErrUnsupported) && !*demo:
		t.Skip(shared.err)
	case shared.err != nil:
		t.Fatal(shared.err)
	}
}

// setup starts the cluster and installs trivet, unless an earlier test has done so.
func setup(t *testing.T) {
	t.Helper()
	startCluster(t)
	shared.Lock()
	defer shared.Unlock()
	must(t, shared.err) // another test may just have failed to install
	t.Cleanup(func() { logPodsOnFailure(t, kubetest.Namespace) })
	if !shared.installed {
		if kubectl(t, "get", "namespace", kubetest.Namespace, "--ignore-not-found") == "" {
			runAsRoot(t, loadQuickStart(t, "namespace"))
		}
		command := append(strings.Fields(loadInstallCommand(t)), "--values", "test/kubernetes/testdata/values.yaml")
		shared.err = cluster.InstallWith(t.Context(), harness.Binary(t), command)
		must(t, shared.err)
		shared.installed = true
	}
}

// discardInstallation makes the next call of setup install trivet again.
func discardInstallation() {
	shared.Lock()
	defer shared.Unlock()
	shared.installed = false
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// run runs a command as root on a host and returns its trimmed output. It may be called
// from a cleanup function.
func run(t *testing.T, host string, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 3*timeout)
	defer cancel()
	out, err := cluster.Run(ctx, host, args...)
	must(t, err)
	return strings.TrimSpace(out)
}

// kubectl runs kubectl as the administrator.
func kubectl(t *testing.T, args ...string) string {
	t.Helper()
	return run(t, kubetest.Laptop, append([]string{"kubectl"}, args...)...)
}

// awaitTrivet waits until all servers and nodes are up to date and ready.
func awaitTrivet(t *testing.T) {
	t.Helper()
	kubectl(t, "-n", kubetest.Namespace, "rollout", "status", "statefulset,daemonset", "--timeout", (2 * timeout).String())
}

func logPodsOnFailure(t *testing.T, namespace string) {
	if !t.Failed() {
		return
	}
	const script = `kubectl -n "$0" get pods -o wide
		kubectl -n "$0" events --types=Warning | tail -n 5
		kubectl -n "$0" logs -l '!none' --all-containers --prefix --ignore-errors --tail=10 | cut -c -400`
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	out, _ := cluster.Command(ctx, kubetest.Laptop, "sh", "-c", script, namespace).CombinedOutput()
	t.Logf("namespace %s:\n%s", namespace, out)
}
