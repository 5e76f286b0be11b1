//go:build linux

package harness

import (
	"bytes"
	"context"
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/netnstest"
)

// commandTimeout bounds a non-streaming CLI command.
const commandTimeout = 90 * time.Second

// A Result is the outcome of a CLI command.
type Result struct {
	Code int
	// Out and Err are standard output and standard error.
	Out, Err string
	Elapsed  time.Duration
}

// Trivet runs a CLI command to completion, with env added to its environment.
func Trivet(t testing.TB, env []string, args ...string) Result {
	t.Helper()
	return TrivetIn(t, nil, env, args...)
}

// TrivetIn is like [Trivet] but runs in ns, unless that is nil.
func TrivetIn(t testing.TB, ns *netnstest.Namespace, env []string, args ...string) Result {
	t.Helper()
	return runCLI(t, Binary(t), ns, env, args)
}

func runCLI(t testing.TB, exe string, ns *netnstest.Namespace, env, args []string) Result {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	var out bytes.Buffer
	start := time.Now()
	p := Launch(t, Command{Name: "trivet", Path: exe, Args: args, Env: env, Net: ns, Stdout: &out})
	code, err := p.Wait(ctx)
	if err != nil {
		t.Fatalf("trivet %s: %v", strings.Join(args, " "), err)
	}
	return Result{Code: code, Out: out.String(), Err: p.Stderr(), Elapsed: time.Since(start)}
}

// Trivet runs a CLI command against the cluster. An empty context selects the
// current one.
func (c *Cluster) Trivet(t testing.TB, context string, args ...string) Result {
	t.Helper()
	return runCLI(t, orBinary(t, c.CLIBinary), c.CLINet, c.Env(context), args)
}

// MustRun runs a CLI command once as an operator and fails the test unless it succeeds.
func (c *Cluster) MustRun(t testing.TB, args ...string) Result {
	t.Helper()
	r := c.Trivet(t, OperatorContext, args...)
	if r.Code != 0 {
		t.Fatalf("trivet %s: exit %d\n%s%s", strings.Join(args, " "), r.Code, r.Out, r.Err)
	}
	return r
}

// Env returns the environment variables that select one of the cluster's contexts.
func (c *Cluster) Env(context string) []string {
	env := []string{"TRIVET_CONFIG=" + c.Dev.ContextFile}
	if context != "" {
		env = append(env, "TRIVET_CONTEXT="+context)
	}
	for _, name := range []string{"HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"} {
		env = append(env, name+"=", strings.ToLower(name)+"=") // ignore the machine's proxy
	}
	return append(env, c.CLIEnv...)
}

// WantFailure checks that the command exited with code and printed exactly one
// error line containing cause and one hint line containing hint. Log lines, and the notes
// about servers that are slow or not ready, are ignored.
func (r Result) WantFailure(t testing.TB, code int, cause, hint string) {
	t.Helper()
	if r.Code != code {
		t.Errorf("exit code %d, want %d", r.Code, code)
	}
	lines := slices.DeleteFunc(strings.Split(strings.TrimRight(r.Err, "\n"), "\n"), isLogLine)
	// Whether these appear depends on timing.
	lines = slices.DeleteFunc(lines, func(line string) bool {
		return strings.HasPrefix(line, "Waiting for the servers") || strings.HasPrefix(line, "Warning: no server is ready")
	})
	ok := len(lines) == 2 && strings.HasPrefix(lines[0], "Error: ") && strings.Contains(lines[0], cause) &&
		strings.HasPrefix(lines[1], "Hint:  ") && strings.Contains(lines[1], hint)
	if !ok {
		t.Errorf("stderr:\n%s\nwant the lines \"Error: …%s…\" and \"Hint:  …%s…\"", r.Err, cause, hint)
	}
	if r.Out != "" {
		t.Errorf("stdout = %q, want empty", r.Out)
	}
}

// isLogLine reports whether line is a JSON or text log record.
func isLogLine(line string) bool {
	return strings.HasPrefix(line, `{"time":`) || strings.HasPrefix(line, "time=")
}

// JSON decodes the output of a successful command run with -o json.
func JSON[T any](t testing.TB, r Result) T {
	t.Helper()
	var v T
	if r.Code != 0 {
		t.Fatalf("exit code %d: %s", r.Code, r.Err)
	}
	if err := json.Unmarshal([]byte(r.Out), &v); err != nil {
		t.Fatalf("decode command output: %v\n%s", err, r.Out)
	}
	return v
}
