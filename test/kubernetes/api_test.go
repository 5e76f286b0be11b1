//go:build e2e

package kubernetes

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestClientsInOtherLanguages is not parallel because it restarts the servers.
func TestClientsInOtherLanguages(t *testing.T) {
	needs.Programs(t, "node", "grpc_python_plugin")
	if _, err := os.Stat("../../examples/node/node_modules"); err != nil {
		t.Skip("the packages of examples/node are not installed")
	}
	ns := newNamespace(t)
	u, url := ns.newDeveloper(t, "alice"), ns.deploySample(t, "web", 1)
	// The user may be unable to read the source tree.
	run(t, kubetest.Laptop, "cp", "-rL", filepath.Join(cluster.Source(), "examples"), filepath.Join(cluster.Source(), "proto"), u.home)
	local := u.startLocal(t, "python")
	ns.awaitWorkloads(t, u, "Deployment/web 1/1")
	clients := []struct {
		name, want string
		args       []string
		process    *harness.Process
	}{
		{name: "python", want: "python", args: []string{"python3", "-B", "examples/python/intercept.py", "web", local.port}},
		{name: "node", want: "hello from Node\n", args: []string{"node", "examples/node/telepresence.js", "web"}},
	}
	for i, c := range clients {
		clients[i].process = harness.Launch(t, u.command(t, append([]string{"trivet", "connect", "--api", "--"}, c.args...)...))
	}
	awaitClients := func() {
		for _, c := range clients {
			wait.For(t, timeout, "requests reach "+c.name, func() error {
				if got, err := getWithHeader(t, url, c.name); got != c.want {
					return fmt.Errorf("got %q, %w\n%s", got, err, c.process.LogTail())
				}
				return nil
			})
		}
	}
	awaitClients()
	installation.kubectl(t, "delete", "pods", "-l", "app.kubernetes.io/component=server")
	awaitTrivet(t)
	awaitClients()
}

func getWithHeader(t *testing.T, url, example string) (string, error) {
	req, err := http.NewRequestWithContext(harness.Deadline(t, timeout/4), http.MethodGet, url, nil)
	must(t, err)
	req.Header.Set("x-example", example)
	resp, err := caller().Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}
