//go:build e2e

package console

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"trivet/internal/timing/retry"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

func (f *fixture) testClusterPages(t *testing.T) {
	b := f.open(t, harness.OperatorContext, "")
	for _, c := range []struct{ name, page, text string }{
		{"overview", "cluster", "3 of 3"},
		{"pods", "workloads/default/web/pods", harness.Workload + "-0"},
		{"node", "nodes/node-1", harness.Workload},
	} {
		b.follow(c.page)
		b.awaitText("main", c.text)
		b.screenshot(c.name)
	}
}

func (f *fixture) testIntercepts(t *testing.T) {
	b := f.open(t, harness.OperatorContext, "intercepts")
	b.awaitText("main", "No intercepts")
	b.screenshot("empty")

	local := harness.StartLocal(t).Port
	const hostile = "<img src=x onerror=alert`1`>"
	for _, o := range []harness.InterceptOptions{
		{Name: "reads", LocalPort: local, Args: []string{"--method", "GET"}},
		{Name: "whole", LocalPort: local, Port: harness.AdminPortName},
		{Name: "idle", LocalPort: local, Context: harness.OtherClientContext, Args: []string{"--method", "PUT", "--header", "x-dev=" + hostile}},
	} {
		f.StartIntercept(t, o).Await(t, waitTimeout, "active", 0)
	}
	sendRequests(t, f.V4, f.Admin)
	for name, unit := range map[string]string{"reads": "req/s", "whole": "conn/s"} {
		row := fmt.Sprintf(`tr[id$=":%s"] `, name)
		b.awaitText(row, unit)
		b.await(`[...document.querySelectorAll(` + quote(row+".traffic") + `)].every(cell => parseFloat(cell.innerText) > 0)`)
	}
	b.awaitText(`tr[id$=":idle"]`, hostile)
	b.await(`document.querySelector('tr[id$=":idle"] .rate').innerText === "0 req/s"`)
	b.screenshot("intercepts")
	b.do(chromedp.EmulateViewport(400, 800))
	b.await(`[...document.querySelectorAll("main td button, main td .badge")].every(e => e.getBoundingClientRect().right <= 400)`)
	b.screenshot("intercepts-narrow")

	viewer := f.open(t, viewerContext, "intercepts")
	viewer.awaitText("main", "idle")
	form := url.Values{"intercept": {eval[string](b, `document.querySelector("button[name=intercept]").value`)}}
	if status, body := viewer.fetch("POST", "intercepts/delete", form.Encode()); status != http.StatusForbidden || viewer.count("tbody button") > 0 {
		t.Errorf("a viewer can delete an intercept: status %d: %s", status, body)
	}
	viewer.press("gw")
	viewer.awaitText("#workloads [href$=intercepts]", "")
	viewer.screenshot("workloads")
	viewer.click("#workloads [href$=intercepts]")
	viewer.awaitText("#routes", "x-dev=(hidden)")
	viewer.await(`parseFloat(document.querySelector('tr[id$="/reads"] .rate').innerText) > 0`)
	viewer.screenshot("workload")

	b.click(`tr[id$=":idle"] button`)
	b.screenshot("confirm")
	b.confirm()
	b.await(`document.querySelectorAll("tbody tr").length === 2`)
}

// sendRequests sends a light load until the test ends.
func sendRequests(t *testing.T, downstreams ...*harness.Downstream) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	for _, d := range downstreams {
		wg.Go(func() {
			for retry.Sleep(t.Context(), 100*time.Millisecond) == nil {
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
				d.Get(ctx)
				cancel()
			}
		})
	}
}

func (f *fixture) testOperatorActions(t *testing.T) {
	b := f.open(t, harness.OperatorContext, "nodes/node-1")
	b.click("#drain")
	b.confirm()
	b.awaitText(".page-header .badge", "drain")
	b.await(`!document.body.classList.contains("working")`)
	b.click("#undrain")
	b.awaitText(".page-header .badge.ok", "connected")
	b.await(`!document.body.classList.contains("working")`)

	b.follow("cluster")
	wait.For(t, waitTimeout, "a transfer succeeds", func() error { // it can time out under load
		b.await(`(toasts.replaceChildren(), true)`)
		b.click("#servers button")
		b.confirm()
		b.await(`window.result = toasts.innerText`)
		if result := eval[string](b, `result`); !strings.Contains(result, "leader is now server-") {
			return errors.New(result)
		}
		return nil
	})

	b.do(chromedp.EmulateViewport(390, 800))
	b.await(`document.documentElement.scrollWidth <= 390`)
	b.screenshot("narrow")
}

// testFailover kills the leader, to which the console is connected, and leaves it dead until the end.
func (f *fixture) testFailover(t *testing.T) {
	kill := func(server int) {
		if err := f.Dev.Servers[server].Kill(); err != nil {
			t.Fatal(err)
		}
	}
	f.StartIntercept(t, harness.InterceptOptions{Name: "outlived", LocalPort: harness.FreePort(t)}).Await(t, waitTimeout, "active", 0)
	viewer := f.open(t, viewerContext, "intercepts")
	viewer.awaitText(`tr[id$=":outlived"] .badge.ok`, "active")
	first := f.Leader(t)
	f.PreferServer(t, first)
	b := f.open(t, harness.OperatorContext, "cluster")
	b.awaitText("#leader", "server-")
	b.awaitText("#leader-actors", "projector")
	b.await(`(document.querySelector("#node-actors select").value = "node-1", ` +
		`document.querySelector("#node-actors select").dispatchEvent(new Event("input", {bubbles: true})))`)
	b.awaitText("#node-actors", "forwarder")
	b.do(chromedp.EmulateViewport(1280, 800))
	b.screenshot("cluster")
	b.await(`window.sameDocument = true`)
	hasNewLeader := `stale.hidden && leader.innerText.startsWith("server-") && leader.innerText !== ` + quote(f.Dev.Servers[first].Name)

	kill(first)
	b.await(hasNewLeader)
	b.awaitText("#servers", "unreachable")
	b.await(`["#elections tbody tr", "#leader-actors header"].every(s => document.querySelector(s).innerText.includes(leader.innerText))`)
	b.awaitText("#node-actors", "forwarder")
	b.awaitText("#survived", "still serves without "+f.Dev.Servers[first].Name)
	b.awaitText(".page-header .badge.warn", "degraded")
	b.awaitText("#problems", "nothing listens there")
	b.screenshot("failover")
	b.do(chromedp.EmulateViewport(400, 800))
	b.await(`[...document.querySelectorAll("#nav a, main th")].every(e => e.getBoundingClientRect().right <= 400)`)
	b.screenshot("failover-narrow")

	rest := f.RunningServers()
	kill(rest[0])
	b.awaitText("#leader", "None")
	b.await(`!document.querySelector("#survived")`)
	b.screenshot("no-leader")
	viewer.awaitText(`tr[id$=":outlived"] .badge.warn`, "not known")
	viewer.awaitText("#stale:not([hidden])", "no server is ready")
	viewer.awaitText("#live", "May be stale")
	viewer.follow("workloads")
	viewer.awaitText(`[id="workload-default/web"]`, "not known")
	kill(rest[1])
	b.awaitText("#stale:not([hidden])", "Retrying")
	b.awaitText("#servers", "server-1")
	b.await(`getComputedStyle(document.querySelector("main")).filter === "none"`) // it keeps its colors
	b.screenshot("stale")

	if err := f.Dev.Servers[rest[0]].Start(); err != nil {
		t.Fatal(err)
	}
	f.Restart(t, rest[1])
	b.await(hasNewLeader + ` && window.sameDocument`)
	f.Restart(t, first)
}
