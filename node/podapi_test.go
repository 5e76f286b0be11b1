//go:build e2e

package node_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/sys/netns"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

func TestApplicationAPI(t *testing.T) {
	t.Parallel()
	var pod *netnstest.Namespace
	r := newPodFixtureWith(t, func(_ *testing.T, ns *netnstest.Namespace) { pod = ns })
	editWorkloads := func(before, after string) {
		path := filepath.Join(r.dir, "workloads.yaml")
		text, err := os.ReadFile(path)
		err = errors.Join(err, os.WriteFile(path+".new", []byte(strings.Replace(string(text), before, after, 1)), 0o600))
		if err := errors.Join(err, os.Rename(path+".new", path)); err != nil {
			t.Fatal(err)
		}
	}
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		return netns.Dial(ctx, pod.NS, network, address, nil)
	}
	client := &http.Client{Timeout: testTimeout, Transport: &http.Transport{DisableKeepAlives: true, DialContext: dial}}
	ask := func(host, dev string) string {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+host+":9980/consume-here", nil)
		req.Header.Set("X-Dev", dev)
		resp, err := client.Do(req)
		if err != nil {
			return err.Error()
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body) // the caller compares it
		return string(body)
	}
	await := func(desc, want string) {
		t.Helper()
		wait.Until(t, desc, func() bool { return strings.Contains(ask("127.0.0.1", "me"), want) })
	}
	expect := func(desc, host, dev, want string) {
		t.Helper()
		if got := ask(host, dev); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", desc, got, want)
		}
	}
	setState := func(revision uint64, agents ...*nodev1.AgentAssignment) {
		r.manager.SetDesiredState(&nodev1.DesiredState{
			Fence: &nodev1.Fence{ClusterId: fakemanager.ClusterID, Term: 1, Revision: revision}, ApiPort: 9980, Agents: agents,
		})
	}
	intercept := func(name, dev string, edit func(*nodev1.Intercept)) *nodev1.Intercept {
		return fakemanager.NewIntercept("client-1", name, workloadName, edit, func(in *nodev1.Intercept) {
			in.HeaderFilters = map[string]string{"x-dev": dev}
		})
	}

	const variable = `TELEPRESENCE_API_PORT: "9980"`
	editWorkloads("COLOR: blue", variable)
	setState(10)
	supervisor := r.launch()
	await("an answer without an agent", "true")
	expect("IPv6", "[::1]", "me", "true")

	setState(11, &nodev1.AgentAssignment{Namespace: "default", Workload: workloadName, PodUid: podUID})
	r.manager.SetIntercepts(
		intercept("one", "me", func(*nodev1.Intercept) {}),
		intercept("tap", "tapped", func(in *nodev1.Intercept) { in.Wiretap = true }),
		intercept("portless", "none", func(in *nodev1.Intercept) { in.Port = 0 }),
		intercept("portless-all", "", func(in *nodev1.Intercept) { in.Port, in.HeaderFilters = 0, nil }),
		intercept("gone", "away", func(in *nodev1.Intercept) { in.State = nodev1.Intercept_STATE_OWNER_AWAY }),
	)
	r.manager.AwaitIntercept("client-1:one", nodev1.Intercept_STATE_ACTIVE)
	expect("a match", "127.0.0.1", "me", "false")
	expect("a match without a port", "127.0.0.1", "none", "false")
	for _, dev := range []string{"other", "tapped", "away"} {
		expect(dev, "127.0.0.1", dev, "true")
	}

	pid := r.trafficPID()
	kill(t, pid)
	wait.Until(t, "the traffic process to exit", func() bool { return hasExited(pid) })
	expect("during a restart", "127.0.0.1", "other", "true")
	await("the intercept after a restart", "false")

	r.reload(supervisor)
	await("the intercept after an upgrade", "false")

	r.manager.SetIntercepts()
	await("the end of the intercept", "true")
	editWorkloads(variable, "COLOR: blue")
	await("the port to be free", "connection refused")
}
