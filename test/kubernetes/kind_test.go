//go:build e2e

package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/test/doctest"
	"trivet/test/kit/dockertest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// kindTimeout bounds a command. The longest builds the node image.
const kindTimeout = 20 * time.Minute

// TestKind follows the quick start on a kind cluster. Its two nodes share a kernel with each
// other and with the user's programs, and each must record only its own processes.
func TestKind(t *testing.T) {
	needs.Proof(t)
	k := startKind(t)
	s := doctest.NewSession(func(args ...string) harness.Command {
		return harness.Command{Name: "terminal", Path: "nsenter", Args: slices.Concat(k.enter, args)}
	})
	s.Run(t, loadQuickStart(t, "image"))
	s.Run(t, loadQuickStart(t, "readme"))
	k.run(t, "bin/trivet doctor")

	k.run(t, `bin/trivet module deploy exec-snoop
		pod() { kubectl run $1 --image localhost/toolbox:1 --overrides "{\"spec\": {\"nodeName\": \"$2\"}}" "${@:3}"; }
		pod web kind-worker --port 8080 --expose -- sh -c 'cd /tmp; echo ok >ready; echo ok >orders; exec httpd -f -p 8080'
		pod client kind-control-plane -- catatonit -P
		kubectl wait --for condition=Ready pod/web pod/client --timeout 5m`)
	wait.For(t, timeout, "both nodes record requests", func() error {
		if _, err := k.try("kubectl exec client -- wget -qO- http://web:8080/ready"); err != nil {
			return err
		}
		return k.checkRows("SELECT count(DISTINCT node) FROM requests WHERE route = '/ready'", "2")
	})

	// The user's programs go first, so their rows would be stored before those of the pods.
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer server.Close()
	for range 5 {
		must(t, exec.CommandContext(t.Context(), "curl", "-fs", "--noproxy", "*", "--user", "me:laptop-password", server.URL+"/laptop").Run())
	}
	k.run(t, `kubectl exec client -- sh -ec 'for i in 1 2 3 4 5 6 7 8 9 10; do /bin/wget -qO- http://web:8080/orders; done'
		kubectl exec web -- /bin/busybox echo orders`)

	wait.For(t, timeout, "each request and program of the pods has one row", func() error {
		return errors.Join(
			k.checkRows("SELECT node, pod, side, sum(weight) FROM requests WHERE route = '/orders' GROUP BY 1, 2, 3 ORDER BY 1, 2, 3",
				"kind-control-plane client client 10", "kind-worker web server 10"),
			k.checkRows("SELECT node, pod, count(*) FROM exec_snoop WHERE arguments LIKE '/bin/%orders' GROUP BY 1, 2 ORDER BY 1, 2",
				"kind-control-plane client 10", "kind-worker web 1"))
	})
	must(t, k.checkRows("SELECT count(*) FROM exec_snoop WHERE arguments LIKE '%laptop%'", "0"))
	must(t, k.checkRows("SELECT count(*) FROM requests WHERE route = '/laptop'", "0"))

	s.Run(t, doctest.Block{Position: "top", Steps: []doctest.Step{
		{Command: "trivet top -A", Output: []string{"...WORKLOAD ...", "...web ..."}},
		{Command: "trivet top web", Output: []string{"ROUTE ...", "GET /orders ..."}},
	}})
}

// A kindCluster runs in a Docker engine of its own.
type kindCluster struct {
	// enter are the arguments of nsenter for a command of the user, in a copy of the
	// repository's root and in the network in which the engine publishes the API server.
	enter []string
}

// startKind creates a cluster that is deleted when the test ends.
func startKind(t *testing.T) *kindCluster {
	needs.Root(t)
	needs.Programs(t, "kind", "kubeadm", "kubectl", "helm", "mmdebstrap", "make", "jq", "curl")
	binary, home := harness.Binary(t), t.TempDir()
	source, err := filepath.Abs("../..")
	must(t, err)
	for _, name := range []string{".ci", "Makefile", "Dockerfile", "deploy"} {
		must(t, os.Symlink(filepath.Join(source, name), filepath.Join(home, name)))
	}
	// kind mounts this directory, and Docker creates it if it is missing.
	const modules = "/lib/modules"
	if _, err := os.Stat(modules); errors.Is(err, fs.ErrNotExist) {
		t.Cleanup(func() { _ = os.Remove(modules) })
	}

	files := filepath.Join(source, "test/kubernetes/testdata/kind")
	t.Setenv("PATH", files+"/bin:"+os.Getenv("PATH"))
	engine := dockertest.Start(t, files)
	k := &kindCluster{enter: slices.Concat([]string{
		"--net=" + engine.NetPath(), "env", "-i", "-C", home, "HOME=" + home, "PATH=" + os.Getenv("PATH"), "TRIVET_BIN=" + binary,
	}, engine.Env)}

	// The first build needs the machine's network.
	build := exec.CommandContext(harness.Deadline(t, kindTimeout), "bash", "-o", "pipefail", "-c",
		`bash "$0/image.sh" | docker import --change 'ENTRYPOINT ["/usr/local/bin/boot"]' - node:test`, files)
	build.Env = append(os.Environ(), engine.Env...)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the node image: %v\n%s", err, out)
	}

	t.Cleanup(func() {
		if t.Failed() {
			out, _ := k.try(`set +e; exec 2>&1
				for node in $(kind get nodes); do docker exec $node tail -n 10 /var/log/{containerd,kubelet}.log; done
				kubectl get pods -A -o wide
				kubectl events -A --types=Warning | tail -n 10
				kubectl -n trivet logs -l '!none' --prefix --ignore-errors --tail=10`)
			t.Log(out)
		}
		// Stopping the engine would leave the nodes' cgroups behind.
		k.run(t, "kind delete cluster")
	})
	k.run(t, "ip link set lo up")
	k.run(t, fmt.Sprintf("kind create cluster --image node:test --config '%s/cluster.yaml' --retain --wait 5m", files))
	return k
}

// try runs a script as the user and returns its standard output.
func (k *kindCluster) try(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), kindTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "nsenter", slices.Concat(k.enter, []string{"bash", "-ec", script})...)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", script, err, out, &stderr)
	}
	return string(out), err
}

func (k *kindCluster) run(t *testing.T, script string) {
	t.Helper()
	start := time.Now()
	out, err := k.try(script)
	must(t, err)
	t.Logf("$ %s (%.1f s)\n%s", script, time.Since(start).Seconds(), out)
}

// checkRows compares the result of a query with rows whose values are separated by spaces.
func (k *kindCluster) checkRows(query string, want ...string) error {
	out, err := k.try(fmt.Sprintf("bin/trivet sql %q", query))
	if err != nil {
		return err
	}
	var got []string
	_, rows, _ := strings.Cut(out, "\n")
	for row := range strings.Lines(rows) {
		got = append(got, strings.Join(strings.Fields(row), " "))
	}
	if !slices.Equal(got, want) {
		return fmt.Errorf("%s: got %q, want %q", query, got, want)
	}
	return nil
}
