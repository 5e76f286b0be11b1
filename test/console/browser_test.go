//go:build e2e

package console

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const waitTimeout = time.Minute

// chromium is the build without a browser window, which is much cheaper. Its wrapper in
// /usr/bin would not pass on signals.
var chromium = harness.Tool{Command: "/usr/lib/chromium/chromium-headless-shell", Package: "chromium-headless-shell"}

func startBrowser(t *testing.T) context.Context {
	t.Helper()
	options := append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(chromium.Path(t)), chromedp.NoSandbox, chromedp.DisableGPU, chromedp.StartTimeout(2*waitTimeout),
		// Chromium itself must not use the network either.
		chromedp.Flag("no-proxy-server", true), chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	ctx, stop := chromedp.NewExecAllocator(context.Background(), options...)
	t.Cleanup(stop)
	ctx, cancel := chromedp.NewContext(ctx)
	t.Cleanup(cancel)
	if err := chromedp.Do(ctx); err != nil {
		t.Fatalf("start Chromium: %v", err)
	}
	return ctx
}

// A tab shows one console. Its methods take CSS selectors and fail the test on errors.
type tab struct {
	t      *testing.T
	ctx    context.Context
	origin string
	base   string // the URL to which page names are appended

	mu     sync.Mutex
	faults []string
}

// openTab follows a login link. The tab is closed when the test ends.
func openTab(t *testing.T, browser context.Context, link string) *tab {
	t.Helper()
	b := &tab{t: t}
	b.origin, _, _ = strings.Cut(link, "/login")
	ctx, cancel := chromedp.NewContext(browser, chromedp.WithListener(b.checkEvent))
	b.ctx = ctx
	t.Cleanup(func() {
		cancel()
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, fault := range b.faults {
			t.Error(fault)
		}
	})
	if _, err := chromedp.Call(ctx, emulation.SetFocusEmulationEnabled, emulation.SetFocusEmulationEnabledParams{Enabled: true}); err != nil {
		t.Fatal(err)
	}
	b.do(chromedp.EmulateViewport(1440, 900))
	b.load(link)
	b.base = eval[string](b, `document.querySelector(".brand").href`)
	return b
}

func (b *tab) checkEvent(event any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch e := event.(type) {
	case *runtime.EventExceptionThrown:
		b.faults = append(b.faults, (&chromedp.ExceptionError{ExceptionDetails: e.ExceptionDetails}).Error())
	case *page.EventJavascriptDialogOpening:
		b.faults = append(b.faults, "a script opened a dialog: "+e.Message)
	case *log.EventEntryAdded:
		// Pages have error statuses by design.
		if e.Entry.Level == "error" && (e.Entry.Source != "network" || strings.Contains(e.Entry.URL, "/static/")) {
			b.faults = append(b.faults, "browser error: "+e.Entry.Text+" "+e.Entry.URL)
		}
	case *network.EventRequestWillBeSent:
		if u := strings.TrimPrefix(e.Request.URL, "blob:"); !strings.HasPrefix(u, b.origin+"/") && !strings.HasPrefix(u, "data:") {
			b.faults = append(b.faults, "request to another origin: "+u)
		}
	}
}

func run[T any](b *tab, action chromedp.Action[T]) (T, error) {
	ctx, cancel := context.WithTimeout(b.ctx, waitTimeout)
	defer cancel()
	return chromedp.Run(ctx, action)
}

func (b *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	if _, err := run(b, chromedp.Steps(steps...)); err != nil {
		b.t.Fatal(err)
	}
}

// eval returns the value of a JavaScript expression or promise.
func eval[T any](b *tab, expression string) T {
	b.t.Helper()
	v, err := run(b, chromedp.Evaluate[T](expression, chromedp.EvalAwaitPromise))
	if err != nil {
		b.t.Fatalf("%s: %v", expression, err)
	}
	return v
}

// quote returns a JavaScript string literal.
func quote(s string) string {
	literal, _ := json.Marshal(s)
	return string(literal)
}

// await waits until a JavaScript expression is truthy and no navigation is under way.
func (b *tab) await(expression string) {
	b.t.Helper()
	// The delay keeps the polling from competing with the page.
	check := chromedp.Evaluate[bool](`!document.querySelector("#main[aria-busy]") && Boolean(`+expression+`) ||
		new Promise(resolve => setTimeout(resolve, 40, false))`, chromedp.EvalAwaitPromise)
	err := wait.Poll(harness.Deadline(b.t, waitTimeout), func() error {
		ok, err := run(b, check)
		if err == nil && !ok {
			return errors.New("false")
		}
		return err
	})
	if err != nil {
		b.t.Fatalf("wait for %s: %v\npage:\n%.3000s", expression, err, b.text("body"))
	}
}

// awaitText waits until an element contains text.
func (b *tab) awaitText(selector, text string) {
	b.t.Helper()
	b.await(fmt.Sprintf(`[...document.querySelectorAll(%s)].some(e => (e.innerText ?? e.textContent).includes(%s) || e.textContent.includes(%[2]s))`,
		quote(selector), quote(text)))
}

// text returns the text of the matching elements, one per line.
func (b *tab) text(selector string) string {
	b.t.Helper()
	return eval[string](b, `[...document.querySelectorAll(`+quote(selector)+`)].map(e => e.innerText ?? e.textContent).join("\n")`)
}

func (b *tab) count(selector string) int {
	b.t.Helper()
	return eval[int](b, `document.querySelectorAll(`+quote(selector)+`).length`)
}

func (b *tab) load(url string) {
	b.t.Helper()
	eval[bool](b, `window.leaving = true`)
	if _, err := chromedp.Call(b.ctx, page.Navigate, page.NavigateParams{URL: url}); err != nil {
		b.t.Fatal(err)
	}
	b.await(`!window.leaving && document.readyState === "complete" && document.body.dataset.state`)
}

// visit loads a page as a deep link.
func (b *tab) visit(page string) {
	b.t.Helper()
	b.load(b.base + page)
}

// click waits for a visible, enabled element and clicks it. It does not use coordinates,
// which a refresh could invalidate.
func (b *tab) click(selector string) {
	b.t.Helper()
	b.await(`[...document.querySelectorAll(` + quote(selector) + `)].some(e => e.checkVisibility() && !e.disabled &&
		(e.focus(), e.dispatchEvent(new MouseEvent("click", {bubbles: true, cancelable: true})), true))`)
}

// confirm accepts the question of a data-confirm attribute.
func (b *tab) confirm() {
	b.t.Helper()
	b.click("#confirm .primary")
}

// fill replaces the text of a field.
func (b *tab) fill(selector, text string) {
	b.t.Helper()
	b.await(`(e => (e.focus(), e.select(), document.execCommand("insertText", false, ` + quote(text) + `)))(document.querySelector(` + quote(selector) + `))`)
}

// press types keys. Package kb names the special ones.
func (b *tab) press(keys string) {
	b.t.Helper()
	// chromedp.KeyEvent would insert the text even if the page cancels the key.
	for _, r := range keys {
		events := kb.Encode(r)
		down, up := events[0], events[len(events)-1]
		down.Text = events[1].Text
		_, downErr := chromedp.Call(b.ctx, input.DispatchKeyEvent, *down)
		_, upErr := chromedp.Call(b.ctx, input.DispatchKeyEvent, *up)
		if err := errors.Join(downErr, upErr); err != nil {
			b.t.Fatal(err)
		}
	}
}

// fetch sends a request with the tab's session. form is a URL-encoded body, or empty.
func (b *tab) fetch(method, page, form string) (status int, body string) {
	b.t.Helper()
	r := eval[struct {
		Status int
		Body   string
	}](b, fmt.Sprintf(`fetch(%s, {method: %s, body: %s ? new URLSearchParams(%[3]s) : null}).then(async r => ({Status: r.status, Body: await r.text()}))`,
		quote(b.base+page), quote(method), quote(form)))
	return r.Status, r.Body
}

// screenshot saves NAME-light.png and NAME-dark.png in $TRIVET_SCREENSHOTS, if that is set.
func (b *tab) screenshot(name string) {
	b.t.Helper()
	dir := os.Getenv("TRIVET_SCREENSHOTS")
	if dir == "" {
		return
	}
	for _, theme := range []string{"dark", "light"} {
		eval[string](b, `document.documentElement.dataset.theme = `+quote(theme))
		image, err := run(b, chromedp.FullScreenshot(100))
		if err := errors.Join(err, os.MkdirAll(dir, 0o755), os.WriteFile(filepath.Join(dir, name+"-"+theme+".png"), image, 0o644)); err != nil {
			b.t.Fatal(err)
		}
	}
}
