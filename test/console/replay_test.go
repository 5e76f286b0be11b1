//go:build e2e

package console

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"trivet/test/kit/harness"
)

// testSelection checks that the user acts on the request, and sends it to the place, that the page shows.
func (f *fixture) testSelection(t *testing.T) {
	f.clearRequests(t)
	b := inspection{f.open(t, harness.ClientContext, "requests"), f.Cluster, startShop(t)}
	intercept := b.startIntercept("checkout-with-a-long-name", "--for", "1h", "--route", "/api/*")
	defer intercept.Interrupt(t)
	b.checkSelectionStays()
	b.checkRevealEnds()
	b.checkReplayElsewhere()

	b.do(chromedp.EmulateViewport(1280, 800))
	b.follow("intercepts")
	b.awaitText("tbody", "until")
	b.screenshot("intercepts-laptop")
	b.await(`(card => card.scrollWidth <= card.clientWidth)(document.querySelector("main .card"))`)
	if broken := eval[[]string](b.tab, findBrokenWords); len(broken) > 0 {
		t.Errorf("the table breaks the words %q", broken)
	}
}

// findBrokenWords lists the words in a table that span several lines.
const findBrokenWords = `[...document.querySelectorAll("td, td *")].flatMap(e => [...e.childNodes]).filter(n => n instanceof Text).flatMap(n =>
	[...n.data.matchAll(/[a-z]{2,12}/gi)].filter(m => {
		const range = new Range();
		range.setStart(n, m.index);
		range.setEnd(n, m.index + m[0].length);
		return range.getClientRects().length > 1;
	}).map(m => m[0]))`

// selectRequest waits for the newest request that contains text, and selects it.
func (b inspection) selectRequest(text string) {
	b.t.Helper()
	b.await(`(row => row && (row.click(), true))([...document.querySelectorAll("#requests [data-row]")].find(a => a.innerText.includes(` + quote(text) + `)))`)
	b.awaitText("#exchange h2", text)
}

func (b inspection) checkSelectionStays() {
	b.send("api/first", "-H", "Authorization: Bearer hunter2", "-H", "X-File: a\u202efdp.exe")
	b.awaitText("#request", `X-File: a\u202efdp.exe`)
	b.awaitText("#replay", fmt.Sprint(":", b.shop.port))
	export := eval[string](b.tab, `(document.querySelector("#replay").focus(), document.querySelector("#export").href)`)
	b.send("api/carts/7", "-X", "DELETE")
	b.awaitText("#requests", "DELETE")
	b.press(kb.Enter)
	b.awaitText("#exchange:has(#original) #status", "20")
	if got := b.text("#exchange h2"); got != "GET /api/first" {
		b.t.Errorf("Enter has replayed %s, want the request that was selected", got)
	}
	if _, har := b.fetch("GET", strings.TrimPrefix(export, b.base), ""); !strings.Contains(har, "/api/first") || strings.Contains(har, "DELETE") {
		b.t.Errorf("want only the requests that the page has listed:\n%s", har)
	}
	ref := eval[string](b.tab, `document.querySelector("#exchange").dataset.ref`)
	if _, body := b.fetch("POST", "requests/replay", "to=localhost:1&ref="+ref); !strings.Contains(body, "was not sent") {
		b.t.Errorf("replay from a page that names another destination: %s", body)
	}
}

func (b inspection) checkRevealEnds() {
	for _, goBack := range []func(){func() { b.selectRequest("/api/first") }, func() { b.await(`(history.back(), true)`) }} {
		b.click("#reveal")
		b.awaitText("#request", "Bearer hunter2")
		eval[bool](b.tab, `import("/static/live.js").then(live => live.refresh()).then(() => true)`)
		b.awaitText("#request", "Bearer hunter2")
		b.selectRequest("DELETE")
		goBack()
		b.awaitText("#request", "Bearer *masked-1*")
	}
}

func (b inspection) checkReplayElsewhere() {
	var received atomic.Int32
	resume := make(chan struct{})
	build := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if received.Add(1) == 1 { // a breakpoint
			select {
			case <-resume:
			case <-b.t.Context().Done():
			}
		}
		fmt.Fprint(w, `{"errors":[{"message":"no cart"}]}`)
	}))
	b.t.Cleanup(build.Close)
	port := fmt.Sprint(build.Listener.Addr().(*net.TCPAddr).Port)

	b.send("api/graphql", "-H", "Content-Type: application/json", "-d", `{"query":"query Cart { cart }"}`)
	b.selectRequest("/api/graphql")
	b.fill("#replay-port", port)
	b.click("#replay-to")
	b.awaitText("#exchange:has(#original) #status", "Waiting")
	b.awaitText("#requests [aria-current] .badge", "pending")
	close(resume)
	b.awaitText("#status.bad", "200 with errors")
	b.awaitText("#requests [aria-current] .badge.bad", "200 with errors")

	b.awaitText("#replay", "Replay to localhost:"+port)
	b.screenshot("requests-elsewhere")
	if curl := eval[string](b.tab, `fetch(document.querySelector("#curl").dataset.copyUrl).then(r => r.text())`); !strings.Contains(curl, ":"+port+"/") {
		b.t.Errorf("want a command for port %s: %s", port, curl)
	}
	b.click("#replay")
	b.await(`document.querySelectorAll("#requests .badge.bad").length === 2`)
	if n := received.Load(); n != 2 {
		b.t.Errorf("the other port has got %d replays, want 2", n)
	}
}

// testCatchRecovers restarts the node during a catch.
func (f *fixture) testCatchRecovers(t *testing.T) {
	b := f.open(t, harness.ClientContext, "workloads/default/web")
	b.click("#catch-failing")
	b.awaitText("#catch.info", "Waiting for requests")
	if err := f.Node.Kill(); err != nil {
		t.Fatal(err)
	}
	b.await(`document.querySelector("#catch.warn")`)
	intercepts := f.open(t, viewerContext, "intercepts")
	intercepts.awaitText("#stale:not([hidden])", "web: pod web-0 is on node node-1, where trivet is not connected")
	if err := f.Node.Start(); err != nil {
		t.Fatal(err)
	}
	b.await(`document.querySelector("#catch.info") && !document.querySelector("#catch p")`)
	intercepts.await(`stale.hidden && live.innerText === "Live"`)
	b.click("#catch button")
	b.await(`!document.querySelector("#catch")`)
}
