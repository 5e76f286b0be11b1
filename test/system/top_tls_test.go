//go:build e2e

package system

import (
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/yaml"

	"trivet/cluster"
	"trivet/internal/config"
	"trivet/internal/sys/cgroup"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// tlsShopEnv makes the test binary run runTLSShop, in the cgroup that it names.
const tlsShopEnv = "TRIVET_TEST_TLS_SHOP"

// runTLSShop serves HTTPS, and calls itself until it is killed.
func runTLSShop() {
	joinCgroup(os.Getenv(tlsShopEnv))
	server := httptest.NewTLSServer(http.NotFoundHandler())
	for range time.Tick(100 * time.Millisecond) {
		resp, err := server.Client().Get(server.URL + "/cart")
		if err != nil {
			log.Fatal(err)
		}
		resp.Body.Close()
		server.Client().CloseIdleConnections()
	}
}

func configureRequests(t *testing.T, c *harness.Cluster, tls bool) {
	t.Helper()
	reconfigureServers(t, c, func(conf *cluster.ConfigFile) { conf.Modules.Deploy, conf.Requests.TLS = []string{"requests"}, tls })
}

// reconfigureServers restarts the servers one by one with a changed configuration, as an upgrade of the chart does.
func reconfigureServers(t *testing.T, c *harness.Cluster, change func(*cluster.ConfigFile)) {
	t.Helper()
	for i, server := range c.Dev.Servers {
		path := c.Dev.ConfigPath(server.Name)
		conf, err := config.Load[cluster.ConfigFile](path)
		if err != nil {
			t.Fatal(err)
		}
		change(conf)
		raw, err := yaml.Marshal(conf)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, raw, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := server.Stop(); err != nil {
			t.Fatal(err)
		}
		c.Restart(t, i)
	}
}

// TestTopNamesTLSSetting switches requests.tls on and off in a running cluster.
func TestTopNamesTLSSetting(t *testing.T) {
	needs.Machine(t)
	harness.Require(t)
	c := harness.StartServers(t)
	group := fmt.Sprint("trivet-tls-", os.Getpid())
	t.Cleanup(func() { _ = cgroup.Remove(group) }) // an empty one is harmless
	shop := harness.Launch(t, harness.Command{Name: "shop", Path: os.Args[0], Env: []string{tlsShopEnv + "=" + group}})
	c.Modules = true
	c.AddNode(t, harness.NodeName, fmt.Appendf(nil, `workloads:
- {namespace: shop, name: web, pods: [{name: web-0, ip: 127.0.0.1, hostNetwork: true, containers: [{name: app, pid: %d}]}]}
`, shop.PID()))
	c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", "shop", "--allow", "observe")

	// await waits for a developer's view of the whole test, and the operator's of the module.
	await := func(what string, advised, probed, read bool) {
		t.Helper()
		wait.For(t, 4*waitTimeout, what, func() error {
			top := c.Trivet(t, harness.ClientContext, "top", "web", "-n", "shop", "--since", "1h")
			status := c.Trivet(t, harness.OperatorContext, "module", "status", "requests")
			advice := strings.Count(top.Err, "requests.tls=true")
			if advice > 1 {
				t.Fatalf("top repeats its advice:\n%s", top.Err)
			}
			got := [...]bool{advice == 1, strings.Contains(status.Out, "probing"), strings.Contains(top.Out, "GET /cart")}
			// The rows of the first phase are encrypted in every later one too.
			if got != [...]bool{advised, probed, read} || !strings.Contains(top.Out, "inside TLS") || status.Code != 0 {
				return fmt.Errorf("top printed\n%s%s\nand module status\n%s%s", top.Out, top.Err, status.Out, status.Err)
			}
			return nil
		})
	}
	configureRequests(t, c, false)
	await("top names the setting, and no file is probed", true, false, false)
	configureRequests(t, c, true)
	await("top shows the requests, without advice", false, true, true)
	configureRequests(t, c, false)
	await("the probes are gone, and the advice is back", true, false, true)
	c.MustRun(t, "module", "deploy", "requests", "--param", "tls=true")
	await("the command in the advice works", false, true, true)
}
