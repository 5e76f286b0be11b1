//go:build e2e

package compose

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// exitInterrupted is the exit code after SIGINT.
const exitInterrupted = 130

// send sends a request from the host, with dev in the header X-Dev, and returns the response
// body. Any status but 200 is an error.
func (c *stack) send(method, url, dev string) (string, error) {
	req, err := http.NewRequestWithContext(c.t.Context(), method, url, nil)
	if err != nil {
		return "", err
	}
	req.Header.Set("X-Dev", dev)
	client := &http.Client{Timeout: wait.Timeout, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext:       func(ctx context.Context, _, address string) (net.Conn, error) { return c.dial(ctx, address) },
	}}
	resp, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("status %s", resp.Status)
	}
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

// awaitBackend waits until backend answers a request that matches [stack.startIntercept].
func (c *stack) awaitBackend(backend, when string) {
	c.t.Helper()
	c.awaitResponse(http.MethodGet, "/", "host", backend, when)
}

// awaitOrder waits until the inventory at address packs an order of dev.
func (c *stack) awaitOrder(dev, address, when string) {
	c.t.Helper()
	c.awaitResponse(http.MethodPost, "/order?item=tea&quantity=2", dev, address, when)
}

func (c *stack) awaitResponse(method, path, dev, want, when string) {
	c.t.Helper()
	wait.For(c.t, waitTimeout, want+" serves requests "+when, func() error {
		body, err := c.send(method, shopURL+path, dev)
		if err == nil && !strings.Contains(body, want) {
			err = fmt.Errorf("response is %q", body)
		}
		return err
	})
}

// logIn enrolls a developer on the host, and returns the environment of their CLI.
func (c *stack) logIn() []string {
	c.t.Helper()
	env := []string{"TRIVET_CONFIG=" + c.t.TempDir() + "/config.yaml"}
	token := c.trivet("admin token create --role client --name me")
	args := []string{"login", "--token", token, "-n", "shop"}
	for _, address := range serverAddrs {
		args = append(args, "--server", address)
	}
	if r := harness.TrivetIn(c.t, c.ns, env, args...); r.Code != 0 {
		c.t.Fatal(r.Err)
	}
	return env
}

// startIntercept intercepts the frontend from the host until the test ends. A local server
// responds with text.
func (c *stack) startIntercept(text string) {
	c.t.Helper()
	ln := c.listen()
	local := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, text) }))
	local.Listener.Close()
	local.Listener = ln
	local.Start()
	c.t.Cleanup(local.Close)
	p := harness.Launch(c.t, harness.Command{
		Name: "intercept", Path: harness.Binary(c.t), Net: c.ns, Env: c.logIn(),
		Args: []string{"intercept", "frontend", "--name", "mine", "--port", portOf(ln), "--header", "x-dev=host"},
	})
	c.t.Cleanup(func() {
		if err := p.Signal(syscall.SIGINT); err != nil {
			c.t.Error(err)
		}
		ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
		defer cancel()
		if code, err := p.Wait(ctx); err != nil || code != exitInterrupted {
			c.t.Errorf("intercept exited with %d, %v:\n%s", code, err, tail(p.Stderr()))
		}
	})
}
