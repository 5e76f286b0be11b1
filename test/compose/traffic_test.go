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

	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// exitInterrupted is the exit code after SIGINT.
const exitInterrupted = 130

// awaitBackend waits until a request to the sample gets a response that starts with
// backend.
func (c *stack) awaitBackend(backend, when string) {
	c.t.Helper()
	client := &http.Client{Timeout: rpcTimeout, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext:       func(ctx context.Context, _, address string) (net.Conn, error) { return c.dial(ctx, address) },
	}}
	wait.For(c.t, waitTimeout, backend+" serves requests "+when, func() error {
		resp, err := client.Get("http://" + c.sampleAddr + "/")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		if err == nil && !strings.HasPrefix(string(body), backend) {
			err = fmt.Errorf("response is %q", body)
		}
		return err
	})
}

// startIntercept intercepts the sample to a local server that responds with text,
// until the test ends.
func (c *stack) startIntercept(text string) {
	c.t.Helper()
	policy := &operatorv1.Policy{Name: "developers", Namespaces: []string{"default"}, AllowSteal: true, AllowEnv: true}
	if _, err := c.all.PutPolicy(harness.Deadline(c.t, rpcTimeout), &operatorv1.PutPolicyRequest{Policy: policy}); err != nil {
		c.t.Fatal(err)
	}
	ln := c.listen()
	local := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, text) }))
	local.Listener.Close()
	local.Listener = ln
	local.Start()
	c.t.Cleanup(local.Close)
	p := harness.Launch(c.t, harness.Command{
		Name: "intercept", Path: harness.Binary(c.t), Net: c.ns, Env: []string{"TRIVET_CONFIG=" + c.contexts},
		Args: []string{"--context", "developer", "intercept", "create", "mine", "--workload", "sample", "--port", portOf(ln) + ":http"},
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
