//go:build e2e

package system

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const monitoringDir = "../../deploy/helm/trivet/monitoring/"

const prometheusConfig = `
global: {scrape_interval: 2s, evaluation_interval: 1s}
rule_files: [%q]
scrape_configs: [{job_name: any-name, static_configs: [{targets: ["%s"]}]}]`

// A prometheus scrapes a cluster and evaluates the alert rules.
type prometheus struct {
	*harness.Process
	addr string
}

func startPrometheus(t *testing.T, c *harness.Cluster) *prometheus {
	t.Helper()
	targets := []string{c.Node.AdminAddr}
	for _, server := range c.Dev.Servers {
		targets = append(targets, server.AdminAddr)
	}
	rules, err := filepath.Abs(monitoringDir + "alerts.yaml")
	requireNoError(t, err)
	dir, addr := t.TempDir(), fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	requireNoError(t, os.WriteFile(dir+"/config", fmt.Appendf(nil, prometheusConfig, rules, strings.Join(targets, `", "`)), 0o600))
	return &prometheus{addr: addr, Process: harness.Launch(t, harness.Command{Name: "prometheus", Path: harness.Prometheus.Path(t), Args: []string{
		"--config.file", dir + "/config", "--storage.tsdb.path", dir, "--web.listen-address", addr, "--scrape.discovery-reload-interval=100ms",
	}})}
}

// awaitData waits until query returns a number.
func (p *prometheus) awaitData(t *testing.T, query string) {
	t.Helper()
	wait.For(t, waitTimeout, "Prometheus has a result for "+query, func() error {
		resp, err := http.Get("http://" + p.addr + "/api/v1/query?query=" + url.QueryEscape(query))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		var answer struct {
			Error string
			Data  struct{ Result []struct{ Value [2]any } }
		}
		if err := json.NewDecoder(resp.Body).Decode(&answer); err != nil {
			return err
		}
		for _, sample := range answer.Data.Result {
			if sample.Value[1] != "NaN" {
				return nil
			}
		}
		return fmt.Errorf("%s: %v", resp.Status, answer)
	})
}

// checkDashboard runs every query of the dashboard. The cluster must have a module and
// a problem.
func (p *prometheus) checkDashboard(t *testing.T, c *harness.Cluster) {
	t.Helper()
	// Latencies need calls and writes after the first scrape.
	p.awaitData(t, "count(trivet_raft_term) == 3")
	intercept := c.Intercept(t, harness.InterceptOptions{Name: "dashboard", LocalPort: harness.StartLocal(t).Port})
	c.V4.Get(t.Context())
	intercept.Interrupt(t)

	data, err := os.ReadFile(monitoringDir + "dashboard.json")
	requireNoError(t, err)
	var dashboard struct {
		Panels []struct {
			Type, Title string
			Targets     []struct{ Expr string }
		}
	}
	requireNoError(t, json.Unmarshal(data, &dashboard))
	if len(dashboard.Panels) == 0 || strings.Contains(string(data), "vector(") {
		t.Error("the dashboard is empty or makes up data with vector()")
	}
	variables := strings.NewReplacer("$cluster", "", "$job", "any-name", "$__rate_interval", "5m")
	for _, panel := range dashboard.Panels {
		if panel.Type != "row" && len(panel.Targets) == 0 {
			t.Errorf("panel %q has no query", panel.Title)
		}
		for _, target := range panel.Targets {
			p.awaitData(t, variables.Replace(target.Expr))
		}
	}
}
