//go:build e2e

package console

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"trivet/modules"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// rowScript opens a dialog, which fails the test, if a page treats it as markup.
const rowScript = `</script><img src=x onerror=alert(1)>`

const secondNode = "node-2"

// packExecSnoop writes a version of exec-snoop and returns its path.
func packExecSnoop(t *testing.T, version string) string {
	t.Helper()
	b, err := modules.Bundle("exec-snoop")
	if err != nil {
		t.Fatal(err)
	}
	// Other tests count the kernel's programs that have the original name.
	const original, program = "on_exec", "ui_exec"
	b.Source = []byte(strings.NewReplacer("1.0.0", version, original, program).Replace(string(b.Source)))
	for arch, object := range b.Objects {
		b.Objects[arch] = bytes.ReplaceAll(object, []byte(original), []byte(program))
	}
	data, err := b.Pack()
	path := filepath.Join(t.TempDir(), "exec-snoop.trivet")
	if err := cmp.Or(err, os.WriteFile(path, data, 0o600)); err != nil {
		t.Fatal(err)
	}
	return path
}

func (f *fixture) testBuiltinModule(t *testing.T) {
	b := f.open(t, harness.OperatorContext, "modules")
	b.awaitText(".empty", "built-in module below")
	b.screenshot("modules-empty")
	b.click("#builtin-runq-latency button")
	b.confirm()
	b.awaitText("#running", "1 of 1")
	if status, body := b.fetch("POST", "builtins/runq-latency/deploy", ""); !strings.Contains(body, "already deploy") {
		t.Errorf("a second deployment, which would reset the parameters: %d %s", status, body)
	}
	b.click("#undeploy")
	b.confirm()
	b.awaitText("h1", "undeployed")
}

func (f *fixture) testWatch(t *testing.T) {
	f.nameProcesses(t)
	b := f.open(t, harness.ClientContext, "workloads/"+harness.Namespace+"/"+harness.Workload+"/watch")
	eval[bool](b, `document.querySelector("#field-module").value = "open-snoop", true`)
	b.fill("#field-params", "failed_only=true")
	b.click("#watch")
	b.awaitText("#watched .badge", "running")
	wait.Until(t, "the node knows the workload's processes, and reports the file", func() bool {
		f.Curl(t.Context(), t, f.V4.URL("no-such-page"))
		return strings.Contains(b.text("#rows"), "no-such-page")
	})
	b.screenshot("workload-watch")
	b.click("#stop")
	b.awaitText("#watched .badge", "stopped")
	wait.Until(t, "the module has ended", func() bool { return !strings.Contains(f.MustRun(t, "module", "list").Out, "watched") })
	b.wantSameOnReturn("#watched")
	b.awaitText("#rows", "no-such-page")

	b.visit("workloads/" + harness.Namespace + "/" + harness.Workload + "/watch?module=open-snoop&params=colour=red")
	b.awaitText("main", "colour")
}

func (f *fixture) testModules(t *testing.T) {
	b := f.open(t, harness.OperatorContext, "modules")
	second := f.AddNode(t, secondNode, fmt.Appendf(nil, idleWorkload, netnstest.New(t).Path))
	f.checkRollout(t, b)
	f.checkSQL(t, b)
	b.follow("workloads/default/idle")
	b.awaitText("#catch-failing", "Catch")
	b.awaitText(".page-header .badge.ok", "1 of 1 ready")

	if err := second.Kill(); err != nil {
		t.Fatal(err)
	}
	t.Run("DeadNode", f.checkDeadNode)
	b.visit("sql?sql=" + url.QueryEscape(`SELECT node, command, count(*) AS runs FROM "exec-snoop" GROUP BY 1, 2 ORDER BY 3 DESC LIMIT 8`))
	b.awaitText("#warnings", secondNode)
	b.awaitText("#rows td", harness.NodeName)
	b.screenshot("module-sql")

	wait.Until(t, "the stopped node can be deleted", func() bool {
		return f.Trivet(t, harness.OperatorContext, "admin", "node", "delete", secondNode).Code == 0
	})
	f.MustRun(t, "module", "delete", "exec-snoop")
}

// idleWorkload has a port whose name and number say nothing about its protocol.
const idleWorkload = `workloads: [{namespace: default, name: idle, pods: [
  {name: idle-0, netns: %q, ip: 10.99.0.2, containers: [{name: app, ports: [{port: 5000}]}]}]}]`

// checkDeadNode checks what a viewer sees while the second node is dead.
func (f *fixture) checkDeadNode(t *testing.T) {
	const reason = "idle: pod idle-0 is on node node-2, where trivet is not connected"
	b := f.open(t, viewerContext, "workloads")
	b.awaitText(`[id="workload-default/idle"] .badge.warn`, "not known")
	b.awaitText(`[id="workload-default/web"] .badge.ok`, "1/1")
	b.screenshot("dead-node")
	if note := f.Trivet(t, viewerContext, "list").Err; !strings.Contains(note, reason) {
		t.Errorf("trivet list says %q, want %q", note, reason)
	}
	for _, page := range []string{"workloads", "workloads/default/idle", "workloads/default/idle/pods"} {
		b.follow(page)
		b.awaitText("#stale:not([hidden])", reason)
		b.awaitText("#live", "May be stale")
		b.awaitText("main .badge.warn", "not known")
	}
	b.follow("workloads/default/web/pods")
	b.await(`stale.hidden && live.innerText === "Live"`)
	b.follow("modules/exec-snoop")
	b.awaitText("#instance-"+secondNode, "absent")
	b.awaitText("#running", "1 of 2")
}

// wantSameOnReturn leaves the page and goes back, and checks that an element has not changed.
func (b *tab) wantSameOnReturn(selector string) {
	b.t.Helper()
	html := `document.querySelector(` + quote(selector) + `)?.innerHTML.replace(/\s/g, "")`
	before := eval[string](b, html)
	b.follow("no/such/page")
	b.await(`(history.back(), true)`)
	b.await(html)
	if after := eval[string](b, html); after != before {
		b.t.Errorf("%s after going back:\n%s\nwant:\n%s", selector, after, before)
	}
}

func (f *fixture) checkRollout(t *testing.T, b *tab) {
	awaitVersion := func(state, version string) {
		t.Helper()
		b.awaitText("#version", version)
		b.awaitText("#rollout header .badge", state)
		b.awaitText("#instance-"+harness.NodeName, version)
		b.awaitText("#instance-"+secondNode, version)
		b.awaitText("#running", "2 of 2")
	}
	next := packExecSnoop(t, "1.1.0")
	f.MustRun(t, "module", "deploy", packExecSnoop(t, "1.0.0"), "--bake=0", "--skip-preflight")
	b.awaitText("#module-exec-snoop", "2 running")
	b.screenshot("modules")
	b.click("#module-exec-snoop a")

	f.MustRun(t, "module", "deploy", next, "--waves=50", "--bake=1h", "--wait=false")
	b.awaitText("#wave-1", "baking")
	b.awaitText("#wave-1", "1 of 1 updated")
	b.awaitText("#wave-2", "0 of 1 updated")
	b.awaitText("#instance-"+secondNode, "waiting")
	b.screenshot("module-rollout")
	form := "rollout=" + eval[string](b, `document.querySelector("[name=rollout]").value`)
	t.Run("Viewer", func(t *testing.T) { f.checkViewerCannotAct(t, form) })

	b.click("#pause")
	b.awaitText("#wave-1", "paused")
	b.click("#resume")
	b.awaitText("#wave-1", "baking")
	b.click("#abort")
	b.confirm()
	awaitVersion("aborted", "1.0.0")

	f.MustRun(t, "module", "deploy", next, "--waves=50", "--bake=0", "--skip-preflight", "--wait=false")
	awaitVersion("done", "1.1.0")
	b.awaitText("#rollout", "Wave 2: 2 nodes")
	b.screenshot("module-counts")
	if status, body := b.fetch("POST", "modules/exec-snoop/rollback", form); !strings.Contains(body, "newer rollout") {
		t.Errorf("rollback from an outdated page: %d %s", status, body)
	}
	b.click("#rollback")
	b.confirm()
	awaitVersion("done", "1.0.0")
}

func (f *fixture) checkViewerCannotAct(t *testing.T, form string) {
	b := f.open(t, viewerContext, "modules/exec-snoop")
	b.awaitText("#wave-1", "baking")
	if buttons := b.text("#main button"); buttons != "" {
		t.Errorf("a viewer has the buttons %q", buttons)
	}
	wantDenied := func(method, page, form string) {
		if status, _ := b.fetch(method, page, form); status != http.StatusForbidden {
			t.Errorf("%s %s: status %d, want 403", method, page, status)
		}
	}
	for _, action := range []string{"pause", "resume", "abort", "rollback", "retry", "undeploy"} {
		wantDenied("POST", "modules/exec-snoop/"+action, form)
	}
	wantDenied("GET", "sql", "")
	wantDenied("GET", "sql/result?sql=SELECT+1", "")
}

// resubmit submits the page's form until the nodes have stored rows that yield text.
func resubmit(b *tab, selector, text string) {
	b.t.Helper()
	wait.For(b.t, waitTimeout, selector+" shows "+text, func() error {
		b.await("true")
		if strings.Contains(b.text(selector), text) {
			return nil
		}
		b.click(".scope button")
		return fmt.Errorf("page: %.1000s", b.text("#main"))
	})
}

// fetchLink returns the content behind a link.
func fetchLink(b *tab, selector string) string {
	b.t.Helper()
	return eval[string](b, `fetch(document.querySelector(`+quote(selector)+`).href).then(r => r.text())`)
}

func (f *fixture) checkSQL(t *testing.T, b *tab) {
	marker := rand.Text()[:8]
	if err := exec.Command("/bin/true", marker, rowScript).Run(); err != nil {
		t.Fatal(err)
	}
	b.click("#nav [data-go=s]")
	b.awaitText("#tables", "arguments")
	b.screenshot("module-tables")
	b.await(`document.querySelector("#field-namespace").list.options[0].value === "default"`)
	b.click("#tables .example[href*=exec_snoop]")
	b.awaitText("#rows th", "runs")
	b.fill("#sql", "SELEKT 1")
	b.click("#run")
	b.awaitText("[data-problem=invalid]", "SELE")
	b.screenshot("module-sql-mistake")

	const large = "9223372036854775807"
	b.fill("#sql", fmt.Sprintf(`SELECT %s AS %q, arguments FROM "exec-snoop" WHERE arguments LIKE '%%%s ''<%%'`, large, rowScript, marker))
	resubmit(b, "#rows td", rowScript)
	b.load(eval[string](b, "location.href"))
	b.awaitText("#rows th", rowScript)
	b.awaitText("#rows td", large)
	if err := exec.Command("/bin/true", marker, rowScript, "later").Run(); err != nil {
		t.Fatal(err)
	}
	query := eval[string](b, `document.querySelector("#sql").value`)
	wait.Until(t, "the query has another result", func() bool { return strings.Contains(f.MustRun(t, "sql", query, "-o", "jsonl").Out, "later") })
	b.wantSameOnReturn("#result")
	if got := fetchLink(b, "#result [download]"); !strings.Contains(got, ":"+large+",") || strings.Contains(got, "later") {
		t.Errorf("download = %s, want the page's row with the number %s", got, large)
	}
	b.click("#live")
	b.awaitText("#rows", "later")
	b.fill("#field-namespace", "elsewhere")
	b.click("#run")
	b.awaitText("#result", "No rows")

	b.visit("modules/exec-snoop")
	b.click("#newest")
	b.awaitText("#rows th", "arguments")
	b.screenshot("module-rows")
}
