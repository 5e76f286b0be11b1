//go:build e2e

package system

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/client"
	"trivet/internal/auth/provision"
	"trivet/internal/devenv"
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

// A change is one line of watch output.
type change struct {
	Op       string `json:"op"`
	Key      string `json:"key"`
	Revision uint64 `json:"revision"`
	Action   string `json:"action"` // audit records only
	Number   uint64 `json:"number"`
	Class    string `json:"class"`
}

func (w *watchOutput) changes(t *testing.T) []change {
	t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	var out []change
	for line := range bytes.Lines(w.buf.Bytes()) {
		if !bytes.HasSuffix(line, []byte("\n")) {
			break
		}
		var c change
		if err := json.Unmarshal(line, &c); err != nil {
			t.Fatalf("decode watch output %q: %v", line, err)
		}
		out = append(out, c)
	}
	return out
}

// startWatch starts a streaming command that connects to the server at index first.
func startWatch(t *testing.T, c *harness.Cluster, name string, first int, args ...string) (*harness.Process, *watchOutput) {
	t.Helper()
	out := new(watchOutput)
	for i := range c.Dev.Addresses {
		args = append(args, "--server", c.Dev.Addresses[(first+i)%len(c.Dev.Addresses)])
	}
	return harness.Launch(t, harness.Command{
		Name: name, Path: harness.Binary(t), Args: append(args, "-o", "jsonl"), Env: c.Env(harness.OperatorContext), Stdout: out,
	}), out
}

// TestWatchCommandsFailOver checks that watches print each change once and in order
// while each server in turn is killed.
func TestWatchCommandsFailOver(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	intercepts, interceptsOut := startWatch(t, c, "intercept-watch", 0, "intercept", "watch")
	audit, auditOut := startWatch(t, c, "audit-follow", 2, "audit", "list", "--follow", "--class", "action")

	put := func(key string) {
		t.Helper()
		if r := c.Trivet(t, harness.OperatorContext, "operator", "config", "set", key, "x"); r.Code != 0 {
			t.Fatalf("set %s: %s", key, r.Err)
		}
	}
	// cycleIntercept creates an intercept and deletes it only after the watch has printed it.
	// A watch does not report intercepts that begin and end while it is disconnected.
	cycleIntercept := func() {
		t.Helper()
		i := c.StartIntercept(t, harness.InterceptOptions{Name: "watched", LocalPort: harness.FreePort(t)})
		id := i.Await(t, waitTimeout, "created", 0).ID
		awaitOps := func(want string) {
			t.Helper()
			wait.For(t, waitTimeout, "the watch prints "+want, func() error {
				var ops []string
				for _, x := range interceptsOut.changes(t) {
					if x.Key == id && (len(ops) == 0 || ops[len(ops)-1] != x.Op) {
						ops = append(ops, x.Op)
					}
				}
				if got := strings.Join(ops, " "); got != want {
					return fmt.Errorf("%s: %q", id, got)
				}
				return nil
			})
		}
		awaitOps("put")
		i.Interrupt(t)
		awaitOps("put delete")
	}
	put("a/0")
	cycleIntercept()
	for server := range c.Dev.Servers {
		if err := c.Dev.Servers[server].Kill(); err != nil {
			t.Fatal(err)
		}
		put(fmt.Sprintf("a/%d", server+1))
		cycleIntercept()
		c.Restart(t, server)
		c.WantSameState(t)
	}
	wait.For(t, waitTimeout, "each audit record is printed once", func() error {
		counts := make(map[uint64]int)
		for _, x := range auditOut.changes(t) {
			counts[x.Number]++
			if counts[x.Number] > 1 || x.Class != "action" {
				t.Fatalf("record %d of class %s printed %d times", x.Number, x.Class, counts[x.Number])
			}
		}
		for n := range uint64(len(counts)) {
			if counts[n+1] == 0 {
				return fmt.Errorf("record %d is missing", n+1)
			}
		}
		if len(counts) < len(c.Dev.Servers)+1 {
			return fmt.Errorf("%d records", len(counts))
		}
		return nil
	})
	var last uint64
	for _, x := range interceptsOut.changes(t) {
		if x.Revision < last {
			t.Errorf("revision %d printed after %d", x.Revision, last)
		}
		last = x.Revision
	}
	for _, p := range []*harness.Process{intercepts, audit} {
		if err := p.Signal(syscall.SIGINT); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		code, err := p.Wait(ctx)
		cancel()
		if err != nil || code != 130 {
			t.Errorf("%s: exit %d, %v; %s", p.Name, code, err, p.Stderr())
		}
	}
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
	c.Trivet(t, harness.OperatorContext, "operator", "loglevel", "set", "loud").WantFailure(t, 2, `unknown log level "loud"`, "use error, warn, info, debug, trace")
	op("operator", "loglevel", "set", "debug", "--for", "1h")
	if r := op("operator", "loglevel", "list"); !strings.Contains(r.Out, "cluster") || !strings.Contains(r.Out, "debug") {
		t.Errorf("list: %s", r.Out)
	}
	for _, s := range c.Dev.Servers {
		wait.For(t, waitTimeout, s.Name+" logs at debug", func() error { return checkLogged(s.LogFile, "log level changed") })
	}
	op("operator", "loglevel", "reset")
	for _, s := range c.Dev.Servers {
		wait.For(t, waitTimeout, s.Name+" logs as configured", func() error {
			return checkLogged(s.LogFile, "log level reset")
		})
	}
	if r := op("operator", "loglevel", "list", "-o", "jsonl"); r.Out != "" {
		t.Errorf("list after the reset: %s", r.Out)
	}
	op("operator", "config", "set", "telepresence/excluded-environment", "SECRET")
	if r := op("operator", "config", "get", "telepresence/excluded-environment"); r.Out != "SECRET" {
		t.Errorf("get: %q", r.Out)
	}
	c.Trivet(t, harness.OperatorContext, "operator", "config", "set", "telepresence/cluster.yaml", "podSubnets: [10.0.0.1/8]").
		WantFailure(t, 2, "invalid subnet", "did you mean 10.0.0.0/8?")
	op("operator", "config", "delete", "telepresence/excluded-environment")
	c.Trivet(t, harness.OperatorContext, "operator", "config", "get", "telepresence/excluded-environment").WantFailure(t, 3, "not found", "trivet operator config list")
}

// No command watches these tables.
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
