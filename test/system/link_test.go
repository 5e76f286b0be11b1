//go:build e2e

package system

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestLinks opens the links of a team's key over both versions of HTTP, before the developer's
// program runs, while it runs, and after the intercept.
func TestLinks(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	port := harness.FreePort(t)
	r := c.Trivet(t, harness.ClientContext, "intercept", harness.Workload, "-p", fmt.Sprint(port, ":", harness.PortName),
		"--key", `tëam "a"; b&c`, "--detach", "-o", "json")
	defer c.Trivet(t, harness.ClientContext, "stop", "--all")
	var links struct{ Link, ClearLink string }
	if err := json.Unmarshal([]byte(r.Out), &links); err != nil || links.Link == "" {
		t.Fatalf("intercept: %+v", r)
	}
	if r := c.Trivet(t, harness.ClientContext, "status"); !strings.Contains(r.Out, links.Link) {
		t.Errorf("the status lacks %s: %+v", links.Link, r)
	}
	if r := c.Trivet(t, harness.OtherClientContext, "status", harness.Workload, "-H", `trivet: tëam "a"; b&c`); r.Code != 0 ||
		strings.Contains(r.Out, "browser") {
		t.Errorf("a colleague's status: %+v", r)
	}

	newBrowser := func(http2 bool) *http.Client {
		transport := &http.Transport{Protocols: new(http.Protocols), DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) {
			return launch.Dial(ctx, c.DownstreamNS.NS, addr)
		}}
		transport.Protocols.SetHTTP1(!http2)
		transport.Protocols.SetUnencryptedHTTP2(http2)
		t.Cleanup(transport.CloseIdleConnections)
		jar, _ := cookiejar.New(nil)
		return &http.Client{
			Transport: transport, Jar: jar, Timeout: waitTimeout,
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}
	}
	open := func(browser *http.Client, query string, status int, body string) {
		t.Helper()
		req, _ := http.NewRequest(http.MethodGet, c.V4.URL(query), nil)
		req.Header.Set("Cookie", "session="+strings.Repeat("x", 7000))
		resp, err := browser.Do(req)
		requireNoError(t, err)
		defer resp.Body.Close()
		if got, _ := io.ReadAll(resp.Body); resp.StatusCode != status || !strings.HasPrefix(string(got), body) {
			t.Fatalf("%s GET /%s: %s %q, want %d %q", resp.Proto, query, resp.Status, got, status, body)
		}
	}
	http1, http2 := newBrowser(false), newBrowser(true)
	open(http1, "?trivet=guess", http.StatusOK, harness.App)
	open(http1, links.Link, http.StatusFound, "trivet:")
	open(http2, links.Link, http.StatusFound, "trivet:")

	ln, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
	requireNoError(t, err)
	local := &http.Server{
		Protocols: new(http.Protocols),
		Handler:   http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "mine") }),
	}
	local.Protocols.SetHTTP1(true)
	local.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = local.Serve(ln) }()
	defer local.Close()
	for _, browser := range []*http.Client{http1, http2} {
		open(browser, "", http.StatusOK, "mine")
		open(browser, links.ClearLink, http.StatusFound, "trivet:")
	}
	open(http1, "", http.StatusOK, harness.App)
	wait.For(t, waitTimeout, "only the two pages can be replayed", func() error {
		if r := c.Trivet(t, harness.ClientContext, "replay", "--list"); strings.Count(r.Out, "GET") != 2 || strings.Contains(r.Out, "trivet") {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})

	// Afterwards the application gets the link, and the requests with the cookie.
	open(http1, links.Link, http.StatusFound, "trivet:")
	c.Trivet(t, harness.ClientContext, "stop", "--all")
	wait.For(t, waitTimeout, "the application answers the link", func() error {
		resp, err := http1.Get(c.V4.URL(links.Link))
		if err == nil && resp.Body.Close() == nil && resp.StatusCode != http.StatusOK {
			err = fmt.Errorf("status %s", resp.Status)
		}
		return err
	})
	open(http1, "", http.StatusOK, harness.App)
}

// traefikRoutes sends shop.test to the pod, whose address is the argument.
const traefikRoutes = `[http.routers.shop]
rule = 'Host("shop.test")'
service = "shop"
[http.services.shop.loadBalancer]
servers = [{url = "http://%v"}]
`

// TestFrontEnd follows docs/guides/frontend.md with Vite, Traefik and Chromium.
func TestFrontEnd(t *testing.T) {
	// The wrapper in /usr/bin would not pass on signals.
	const chromium, page = "/usr/lib/chromium/chromium-headless-shell", "http://shop.test:8000/"
	needs.Proof(t)
	needs.Programs(t, "node", "traefik", chromium, "testdata/frontend/node_modules/.bin/vite")
	t.Parallel()
	c, dir, port := harness.Start(t), t.TempDir(), fmt.Sprint(harness.FreePort(t))
	for name, text := range map[string]string{
		"routes.toml":     fmt.Sprintf(traefikRoutes, c.V4.Addr()),
		"vite.config.mjs": `export default { server: { allowedHosts: ["shop.test"] } }`,
		"index.html":      `<body><script type="module" src="/main.js"></script>`,
	} {
		requireNoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	// Browsers cache an old file without asking again.
	requireNoError(t, os.Chtimes(filepath.Join(c.Nginx.Root, "index.html"), time.Time{}, time.Now().AddDate(-1, 0, 0)))
	harness.Launch(t, harness.Command{Name: "traefik", Path: "/usr/bin/env", Net: c.DownstreamNS, Args: []string{
		"traefik", "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false", "--entryPoints.web.address=127.0.0.1:8000",
		"--providers.file.filename=" + filepath.Join(dir, "routes.toml"),
	}})
	// This also leaves Traefik with a connection that is older than the intercept.
	wait.For(t, waitTimeout, "Traefik has its route", func() error {
		curl := harness.Launch(t, harness.Command{Name: "curl", Path: harness.Curl.Path(t), Net: c.DownstreamNS, Args: []string{
			"-fsS", "--noproxy", "*", "--resolve", "shop.test:8000:127.0.0.1", page,
		}})
		if code, err := curl.Wait(t.Context()); err != nil || code != 0 {
			return fmt.Errorf("curl: %v: %s", err, curl.Stderr())
		}
		return nil
	})
	p := startCLI(t, "intercept", c.Env(harness.ClientContext), "intercept", harness.Workload, "-p", port+":"+harness.PortName, "--",
		"testdata/frontend/node_modules/.bin/vite", dir, "--port", port)
	links := p.await(t, `in a browser: add (\S+) .* and (\S+) to leave`)
	p.await(t, "ready in")
	browse := harness.Launch(t, harness.Command{Name: "browse", Path: "/usr/bin/env", Net: c.DownstreamNS, Args: []string{
		"node", "testdata/frontend/browse.mjs", chromium, page, page + links[1], page + links[2], filepath.Join(dir, "main.js"),
	}})
	if code, err := browse.Wait(harness.Deadline(t, 5*time.Minute)); err != nil || code != 0 {
		t.Errorf("browse: exit %d, %v\n%s\n%s%s", code, err, browse.Stderr(), p.out.String(), p.Stderr())
	}
}
