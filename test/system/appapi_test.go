//go:build e2e

package system

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"syscall"
	"testing"

	"trivet/internal/sys/netns"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A consumer asks the API for applications, in a pod or on a developer's machine.
type consumer struct {
	name, port, intercept string
	ns                    *netnstest.Namespace
}

// ask returns the response for a message on which the named headers are set to 1.
func (c consumer) ask(ctx context.Context, path, headers string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://127.0.0.1:"+c.port+path, nil)
	if err != nil {
		return "", err
	}
	req.Header.Set("X-Telepresence-Caller-Intercept-Id", c.intercept)
	for name := range strings.FieldsSeq(headers) {
		req.Header.Set(name, "1")
	}
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		return netns.Dial(ctx, c.ns.NS, network, address, nil)
	}
	resp, err := (&http.Transport{DisableKeepAlives: true, DialContext: dial}).RoundTrip(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

// TestQueueConsumers shares a worker without ports between its pod and two developers.
func TestQueueConsumers(t *testing.T) {
	t.Parallel()
	port := harness.FreePort(t)
	c := harness.StartServersWithAPI(t, uint16(port))
	pod := consumer{name: "pod", port: fmt.Sprint(port), ns: netnstest.New(t)}
	_, end := netnstest.Connect(t, netnstest.New(t), pod.ns)
	c.AddNode(t, "node-2", fmt.Appendf(nil, "workloads: [{namespace: %s, name: worker, kind: Deployment, pods: [{name: worker-0, netns: %s, ip: %s, "+
		`containers: [{name: app, env: {TELEPRESENCE_API_PORT: "%d"}}]}]}]`, harness.Namespace, pod.ns.Path, end.V4, port))
	c.StartAppAndNode(t)
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "worker") })

	// expect waits until each message, given by its headers, has exactly the wanted consumer.
	expect := func(want map[string]string, consumers ...consumer) {
		t.Helper()
		wait.For(t, waitTimeout, "one consumer for each message", func() error {
			for headers, name := range want {
				for _, c := range consumers {
					if got, err := c.ask(t.Context(), "/consume-here", headers); got != fmt.Sprint(c.name == name) {
						return fmt.Errorf("message %q is for %s, but %s is told %q (error: %w)", headers, name, c.name, got, err)
					}
				}
			}
			return nil
		})
	}
	// start runs a command that asks once about its own message, and prints its variables.
	start := func(name, context, header string, args ...string) (*backgroundCLI, consumer) {
		t.Helper()
		script := `echo "api $TELEPRESENCE_API_PORT $TELEPRESENCE_INTERCEPT_ID` +
			` $(curl -sS --noproxy '*' -H a:1 -H b:1 -H c:1 localhost:$TELEPRESENCE_API_PORT/consume-here)."; exec sleep 600`
		args = append(args, "worker", "--header", header+"=1", "--", "sh", "-c", script)
		p := startCLI(t, name, c.Env(context), args...)
		match := p.await(t, `api (\d+) (\S+) true\.`)
		return p, consumer{name: name, port: match[1], intercept: match[2], ns: netnstest.Host(t)}
	}

	expect(map[string]string{"": "pod", "a": "pod"}, pod)
	_, alice := start("alice", harness.ClientContext, "a", "run", "--network", "namespace")
	if alice.port != pod.port {
		t.Errorf("local port = %s, want %s", alice.port, pod.port)
	}
	expect(map[string]string{"": "pod", "a": "alice", "a b c": "alice"}, pod, alice)

	// Neither the same filter nor a workload that never asks would give bob anything.
	for workload, want := range map[string]string{"worker": "conflicts with", harness.Workload: "--port 8080"} {
		r := c.Trivet(t, harness.OtherClientContext, "run", workload, "--header", "a=1", "--", "true")
		if r.Code == 0 || !strings.Contains(r.Err, want) {
			t.Errorf("a filter without a port on %s: %+v, want an error with %q", workload, r, want)
		}
	}

	// Bob's filter has more headers, so it wins where both match. His port is taken.
	bobCLI, bob := start("bob", harness.OtherClientContext, "b", "intercept", "-p", "8080", "--header", "c=1")
	bobCLI.await(t, "/consume-here is at port "+bob.port)
	expect(map[string]string{"": "pod", "b": "pod", "a": "alice", "b c": "bob", "a b c": "bob"}, pod, alice, bob)
	for asker, clientSide := range map[consumer]bool{pod: false, bob: true} {
		want := fmt.Sprintf(`{"intercepted":true,"clientSide":%t}`, clientSide)
		if got, err := asker.ask(t.Context(), "/intercept-info", "a b c"); got != want {
			t.Errorf("%s: /intercept-info = %q, %v; want %q", asker.name, got, err, want)
		}
	}

	// The intercept outlives a killed client, but takes no more messages.
	if err := bobCLI.Signal(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	expect(map[string]string{"b c": "pod", "a b c": "alice"}, pod, alice)
}
