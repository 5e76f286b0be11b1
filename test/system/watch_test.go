//go:build e2e

package system

import (
	"bytes"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/internal/auth/provision"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// watchOutput collects the output of a watch command. It is safe for concurrent
// use.
type watchOutput struct {
	mu  sync.Mutex
	buf bytes.Buffer // guarded by mu
}

func (w *watchOutput) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.buf.Write(p)
}

func (w *watchOutput) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.buf.String()
}

// TestLogLevelCommand checks that log level changes take effect on every server.
func TestLogLevelCommand(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	op := func(args ...string) harness.Result {
		t.Helper()
		r := c.Trivet(t, harness.OperatorContext, args...)
		if r.Code != 0 {
			t.Fatalf("%v: %s", args, r.Err)
		}
		return r
	}
	c.Trivet(t, harness.OperatorContext, "admin", "set", "log-level", "loud").
		WantFailure(t, 2, `unknown log level "loud"`, "use error, warn, info, debug, trace")
	op("admin", "set", "log-level", "debug", "--for", "1h")
	if r := op("admin", "get"); !strings.Contains(r.Out, "log-level") || !strings.Contains(r.Out, "debug (for ") {
		t.Errorf("list: %s", r.Out)
	}
	for _, s := range c.Dev.Servers {
		wait.For(t, waitTimeout, s.Name+" logs at debug", func() error { return checkLogged(s.LogFile, "log level changed") })
	}
	op("admin", "unset", "log-level")
	for _, s := range c.Dev.Servers {
		wait.For(t, waitTimeout, s.Name+" logs as configured", func() error {
			return checkLogged(s.LogFile, "log level reset")
		})
	}
	if r := op("admin", "get"); strings.Contains(r.Out, "log-level") {
		t.Errorf("list after the reset: %s", r.Out)
	}
	op("admin", "set", "telepresence/excluded-environment", "SECRET")
	if r := op("admin", "get", "telepresence/excluded-environment"); r.Out != "SECRET\n" {
		t.Errorf("get: %q", r.Out)
	}
	c.Trivet(t, harness.OperatorContext, "admin", "set", "telepresence/cluster.yaml", "podSubnets: [10.0.0.1/8]").
		WantFailure(t, 2, "invalid subnet", "did you mean 10.0.0.0/8?")
	op("admin", "unset", "telepresence/excluded-environment")
	c.Trivet(t, harness.OperatorContext, "admin", "get", "telepresence/excluded-environment").WantFailure(t, 3, "not found", "trivet admin get")
}

func TestWatchSessionsAndWorkloads(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	ctx := harness.Deadline(t, waitTimeout)
	operator := client.Context{Name: "test", Servers: c.Dev.Addresses, Credentials: c.CredentialsDir(provision.OperatorDir, devenv.UserName())}
	pool, err := client.Dial(ctx, operator, client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	stream, err := operatorsvc.NewOperatorClient(pool).Watch(ctx, &operatorv1.WatchRequest{Tables: []string{"sessions", "workloads"}})
	if err != nil {
		t.Fatal(err)
	}
	await := func(want string, match func(*operatorv1.Change) bool) {
		t.Helper()
		for {
			resp, err := stream.Recv()
			if err != nil {
				t.Fatalf("waiting for %s: %v", want, err)
			}
			if slices.ContainsFunc(resp.GetChanges(), match) {
				return
			}
		}
	}
	await("the workload", func(x *operatorv1.Change) bool { return x.GetWorkload().GetName() == harness.Workload })
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "watched", LocalPort: harness.FreePort(t)})
	id := i.Await(t, waitTimeout, "created", 0).Session
	await("the session", func(x *operatorv1.Change) bool { return x.GetSession().GetId() == id })
	i.Interrupt(t)
	await("the session's end", func(x *operatorv1.Change) bool { return x.GetKey() == id && x.GetOp() == "delete" })
}
