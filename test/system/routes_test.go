//go:build e2e

package system

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"trivet/local/requeststats"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// failingServer fails every request.
const failingServer = `
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(500)
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
`

// TestRoutesOfTopCanBeCaught follows a route of each kind from a real program to top, and from there to a catch.
func TestRoutesOfTopCanBeCaught(t *testing.T) {
	needs.Machine(t)
	harness.Require(t)
	c := harness.StartServers(t)
	port, entry := harness.FreePort(t), fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	app := harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/python3", Args: []string{"-c", failingServer, fmt.Sprint(port)}})
	c.Modules = true
	c.AddNode(t, harness.NodeName, fmt.Appendf(nil, `workloads: [{namespace: %s, name: stock, routes: ["/users/{name}"], pods: [
  {name: stock-0, ip: 127.0.0.1, containers: [{name: app, pid: %d, ports: [{name: http, port: %d, listen: %q, app: "127.0.0.1:%[3]d"}]}]}]}]`,
		harness.Namespace, app.PID(), port, entry))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list").Out, "stock") })
	c.MustRun(t, "module", "deploy", "requests")

	const secret, otherSecret = "k3j9x0qzpw7a", "9f86d081884c7d65"
	paths := map[string]string{
		"/zahlung": "/zahlung", "/оплата": "/%D0%BE%D0%BF%D0%BB%D0%B0%D1%82%D0%B0", "/users/{name}": "/users/jane",
		"/hooks/{~b8da}": "/hooks/" + secret, "/hooks/{~a22876}": "/hooks/" + otherSecret,
	}
	get := func(path string) {
		if resp, err := http.Get("http://" + entry + path); err == nil { // a request that fails is missed below
			resp.Body.Close()
		}
	}
	wait.For(t, 4*waitTimeout, "top shows each route", func() error {
		for _, path := range paths {
			get(path)
		}
		r := c.Trivet(t, harness.ClientContext, "top", "stock", "-n", harness.Namespace, "-o", "json")
		var report requeststats.Report
		if json.Unmarshal([]byte(r.Out), &report) != nil || len(report.Routes) != len(paths) ||
			slices.ContainsFunc(report.Routes, func(r requeststats.Route) bool { return paths[r.Name] == "" }) {
			return fmt.Errorf("%s%s", r.Out, r.Err)
		}
		return nil
	})
	stored := c.MustRun(t, "sql", "SELECT DISTINCT route FROM requests WHERE workload = 'stock'").Out
	if strings.Contains(stored, secret) || strings.Contains(stored, otherSecret) || strings.Contains(stored, "jane") {
		t.Errorf("the stored routes are\n%s", stored)
	}

	for route, path := range paths {
		catch := startCLI(t, "catch", c.Env(harness.ClientContext), "catch", "stock", "--route", "GET "+route)
		catch.await(t, "Waiting for requests")
		for _, other := range paths {
			if other != path {
				get(other + "?page=1")
			}
		}
		get(path + "?page=2")
		catch.wantExit(t, 0, `page=2`)
	}
}
