//go:build e2e

package console

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"trivet/internal/sys/fsutil"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// testApplication follows a developer from a failure on the map to its replay on the laptop.
func (f *fixture) testApplication(t *testing.T) {
	f.clearRequests(t)
	developer, operator := f.open(t, harness.ClientContext, ""), f.open(t, harness.OperatorContext, "")
	developer.awaitText("#no-report", "trivet module deploy requests")
	developer.awaitText("#workloads", harness.Workload)
	developer.screenshot("map-undeployed-developer")
	operator.awaitText("#deploy button", "Deploy")
	operator.screenshot("map-undeployed-operator")
	f.nameProcesses(t)
	operator.click("#deploy button")
	operator.confirm()
	defer f.MustRun(t, "module", "delete", "requests")
	operator.awaitText("#running", "1 of 1")

	// The pod lacks the directory, so nginx answers with 500.
	const path, body = "upload/orders/4711", "two kettles"
	order := func() { f.Curl(harness.Deadline(t, waitTimeout), t, "-X", "PUT", "-d", body, f.V4.URL(path)) }
	sendRequests(t, f.V4)
	wait.For(t, waitTimeout, "the map shows the failure", func() error {
		order()
		if text := developer.text("main"); !strings.Contains(text, "fails PUT /upload/orders/{id}") {
			return fmt.Errorf("page: %s", text)
		}
		return nil
	})
	developer.wantReadableMap()
	developer.awaitText(`[id="workload-default/web"]`, "HTTP 500")
	developer.screenshot("map-developer")
	developer.click(".map-node[title=web]")
	developer.awaitText("#served-routes", "HTTP 500")
	developer.screenshot("workload-developer")

	developer.click("#urgent form button")
	developer.awaitText("#catch", "/upload/orders/[^/]+")
	developer.click("#catch button")
	developer.awaitText("main", "No requests yet")
	developer.follow("workloads/default/web")
	developer.click("#catch-failing")
	developer.awaitText("#catch", "Waiting for requests to default/web")
	developer.screenshot("catch-waiting")
	wait.Until(t, "a request is caught", func() bool {
		order()
		return developer.count("#exchange") > 0
	})
	developer.awaitText("#status", "500")
	developer.awaitText("#request", body)
	developer.screenshot("catch")
	if strings.Contains(developer.text("#requests"), "GET") {
		t.Error("a successful request was caught")
	}

	local := harness.StartLocal(t)
	if err := os.Mkdir(filepath.Join(local.Root, filepath.Dir(path)), 0o755); err != nil {
		t.Fatal(err)
	}
	if status, body := developer.fetch("POST", "requests/replay", "ref=x&port=example.com:80"); status != http.StatusBadRequest {
		t.Errorf("replay to another host: status %d: %s", status, body)
	}
	developer.click("#requests [data-row]")
	developer.fill("#replay-port", fmt.Sprint(local.Port))
	developer.click("#replay-to")
	developer.awaitText("#exchange:has(#original) #status.ok", "201")
	developer.await(`document.querySelector("#replay-port").value === ` + quote(fmt.Sprint(local.Port)))
	developer.screenshot("catch-replayed")
	if got, err := os.ReadFile(filepath.Join(local.Root, path)); string(got) != body {
		t.Errorf("the local process stored %q, %v; want %q", got, err, body)
	}
	developer.click("#catch button")
	leader := f.Leader(t)
	wait.Until(t, "the catch has ended", func() bool { return len(f.Intercepts(t, leader)) == 0 })

	f.checkWorkloadProfile(t, developer)
	f.checkOtherTeam(t)
}

func (f *fixture) checkWorkloadProfile(t *testing.T, b *tab) {
	b.follow("workloads/default/web/profile")
	b.awaitText("main .empty", "Record a CPU profile")
	b.await(`document.querySelector("#field-for").value = "3s"`)
	b.click("#record")
	wait.Until(t, "the profile has been recorded under load", func() bool {
		f.Curl(harness.Deadline(t, waitTimeout), t, f.V4.URL("?[1-2000]"))
		return b.count("#profile") > 0
	})
	b.awaitText("#functions", "from 1 pod on 1 node")
	b.await(`document.querySelector("iframe").contentDocument.querySelector(".boxtext")`)
	b.screenshot("workload-profile")
	if stacks := fetchLink(b, "#folded"); !strings.Contains(stacks, "nginx") || strings.Contains(stacks, "curl") {
		t.Errorf("want the stacks of nginx and not those of its client:\n%s", stacks)
	}
}

// nameProcesses tells the node which processes belong to the workload.
func (f *fixture) nameProcesses(t *testing.T) {
	path := f.Dev.Path("workloads.yaml")
	old, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	write := func(content []byte) {
		if err := fsutil.WriteFile(path, content, 0o600); err != nil {
			t.Error(err)
		}
	}
	write(regexp.MustCompile(`(?m)^( *)- name: nginx$`).ReplaceAll(old, fmt.Appendf(nil, "$0\n$1  pid: %d", f.Nginx.PID())))
	t.Cleanup(func() { write(old) })
}

// checkOtherTeam checks what a developer who may observe only other workloads learns of this one.
// In the same namespace, the console reaches the node that has the rows.
func (f *fixture) checkOtherTeam(t *testing.T) {
	defer f.MustRun(t, "admin", "policy", "delete", "other")
	for _, namespace := range []string{"bank", harness.Namespace} {
		f.MustRun(t, "admin", "policy", "set", "other", "--namespaces", namespace, "--workloads", "ledger", "--allow", "observe,copy")
		b := f.open(t, harness.OtherClientContext, "")
		b.await(`!document.querySelector("main").innerText.includes("Reading recent")`)
		b.screenshot("map-other-team-" + namespace)
		if _, body := b.fetch("GET", "workloads?namespace=secret", ""); !strings.Contains(body, "namespaces that you may access") {
			t.Errorf("the list of another namespace does not say why it is empty:\n%s", body)
		}
		for _, page := range []string{"workloads?namespace=default", "workloads/default/web", "sql?sql=SELECT+route+FROM+requests"} {
			if _, body := b.fetch("GET", page, ""); strings.Contains(body, "/upload/orders") || strings.Contains(body, "map-node") {
				t.Errorf("%s shows the requests of another team:\n%s", page, body)
			}
		}
		if status, body := b.fetch("POST", "requests/catch", "namespace=default&workload=web"); status != http.StatusForbidden {
			t.Errorf("catch another team's requests: status %d: %s", status, body)
		}
	}
}
