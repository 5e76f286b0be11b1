package guest

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/callgraph"
	"trivet/internal/errs"
	"trivet/node/debug/ftrace"
)

const tracefs = "/sys/kernel/tracing"

var errEnough = errors.New("seen enough")

// callGraph is what vfs_read calls. Without Functions the kernel would patch all
// of its functions, which costs an emulated processor many seconds. Among these
// are some that are called by vfs_read, and some that are called beside it.
func callGraph(who string, lines int) ftrace.Request {
	return ftrace.Request{
		Tracer:         "function_graph",
		Functions:      []string{"vfs_*", "ksys_*", "rw_verify_area", "seq_read*"},
		GraphFunctions: []string{"vfs_read"},
		MaxLines:       lines,
		Who:            who,
	}
}

// read has the kernel read a file, again and again, until the function that it
// returns is called.
func read(t *testing.T) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			if _, err := os.ReadFile("/proc/version"); err != nil {
				t.Error(err)
				return
			}
		}
	}()
	return func() {
		cancel()
		<-done
	}
}

func newTracer(t *testing.T, record string) *ftrace.Tracer {
	t.Helper()
	tr, err := ftrace.New(ftrace.Config{Record: record})
	if err != nil {
		t.Fatal(err)
	}
	return tr
}

func file(t *testing.T, name string) string {
	t.Helper()
	raw, err := os.ReadFile(filepath.Join(tracefs, name))
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(raw))
}

// TestCallGraphOfAFunction: it has what the function calls, and nothing else:
// not even in the moment in which the tracer starts. It comes before the other
// call graphs: of a process that sleeps in a function while one ends, the next one
// may show a call too many.
func TestCallGraphOfAFunction(t *testing.T) {
	require(t)
	defer read(t)()
	tr := newTracer(t, filepath.Join(t.TempDir(), "trace.json"))
	for _, want := range []string{"function", "function_graph", "events"} {
		if !slices.Contains(tr.Available(), want) {
			t.Errorf("%s is not in %v", want, tr.Available())
		}
	}
	filters := file(t, "set_ftrace_filter") + file(t, "set_graph_function")
	var graph callgraph.Graph
	const lines = 1000
	stats, err := tr.Trace(t.Context(), callGraph("", lines), func(line string) error {
		graph.Add(line)
		return nil
	})
	if err != nil || stats.Lines != lines {
		t.Fatalf("%+v, %v", stats, err)
	}
	if len(graph.Calls) != 1 || graph.Calls[0].Name != "vfs_read" || graph.Calls[0].Count < 2 || graph.Calls[0].Time == 0 {
		for _, c := range graph.Calls {
			t.Errorf("%+v", c)
		}
	}
	if !slices.ContainsFunc(graph.Calls[0].Calls, func(c *callgraph.Call) bool { return c.Name == "rw_verify_area" }) {
		t.Errorf("vfs_read called only %+v", graph.Calls[0].Calls)
	}
	var svg bytes.Buffer
	if err := callgraph.WriteSVG(&svg, &graph); err != nil || !strings.Contains(svg.String(), ">vfs_read</text>") {
		t.Errorf("the picture lacks vfs_read, %v:\n%s", err, &svg)
	}
	if now := file(t, "current_tracer"); now != "nop" {
		t.Errorf("the tracer is still %s", now)
	}
	if now := file(t, "set_ftrace_filter") + file(t, "set_graph_function"); now != filters {
		t.Errorf("filters were %q and are %q", filters, now)
	}
}

// TestFunctionsThatCannotBeTraced are named.
func TestFunctionsThatCannotBeTraced(t *testing.T) {
	require(t)
	tr := newTracer(t, filepath.Join(t.TempDir(), "trace.json"))
	for _, r := range []ftrace.Request{
		{Tracer: "function", Functions: []string{"vfs_read", "no_such_function"}},
		{Tracer: "function_graph", GraphFunctions: []string{"vfs_read", "no_such_function"}},
	} {
		_, err := tr.Trace(t.Context(), r, func(line string) error { return errors.New("traced " + line) })
		if errs.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "no_such_function") {
			t.Errorf("%+v: %v", r, err)
		}
	}
}

// TestFunctionsTakenOut: an exclamation mark takes them out of all, or of those
// named before it; what is left must be something.
func TestFunctionsTakenOut(t *testing.T) {
	require(t)
	defer read(t)()
	tr := newTracer(t, filepath.Join(t.TempDir(), "trace.json"))
	_, err := tr.Trace(t.Context(), ftrace.Request{Tracer: "function", Functions: []string{"vfs_[or]*", "!vfs_read"}, MaxLines: 100}, func(line string) error {
		if !strings.Contains(line, ": vfs_") || strings.Contains(line, ": vfs_read ") {
			t.Errorf("nobody asked for %q", line)
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
	_, err = tr.Trace(t.Context(), ftrace.Request{Tracer: "function", Functions: []string{"vfs_read", "!vfs_*"}}, func(line string) error { return errors.New("traced " + line) })
	if errs.Reason(err) != "BAD_TRACE_FILTER" {
		t.Errorf("no function is left: %v", err)
	}
}

// TestSecondCallGraph: the kernel has one call graph at a time. Who wants another
// learns who has it; functions can be traced beside it.
func TestSecondCallGraph(t *testing.T) {
	require(t)
	defer read(t)()
	record := filepath.Join(t.TempDir(), "trace.json")
	first, second := newTracer(t, record), newTracer(t, record)
	graph := callGraph("alice", 0)
	enough := func(string) error { return errEnough }

	_, err := first.Trace(t.Context(), graph, func(string) error {
		_, err := second.Trace(t.Context(), graph, enough)
		if errs.Code(err) != codes.FailedPrecondition || errs.From(err).Meta["holder"] != "alice" {
			t.Errorf("the second one is told %v", err)
		}
		_, err = second.Trace(t.Context(), ftrace.Request{Tracer: "function", Functions: []string{"vfs_read"}}, func(line string) error {
			if !strings.Contains(line, ": vfs_read ") {
				t.Errorf("nobody asked for %q", line)
			}
			return errEnough
		})
		if !errors.Is(err, errEnough) {
			t.Errorf("functions beside a graph: %v", err)
		}
		return errEnough
	})
	if !errors.Is(err, errEnough) {
		t.Error(err)
	}
	if _, err := second.Trace(t.Context(), graph, enough); !errors.Is(err, errEnough) {
		t.Errorf("after the first has ended: %v", err)
	}
}

// traceForEver traces a call graph, and events at the same time; it says so once
// both run.
func traceForEver(record string) error {
	tr, err := ftrace.New(ftrace.Config{Record: record})
	if err != nil {
		return err
	}
	say := sync.OnceFunc(func() { fmt.Println("tracing") })
	_, err = tr.Trace(context.Background(), callGraph("", 0), func(string) error {
		_, err := tr.Trace(context.Background(), ftrace.Request{Tracer: "events", Events: []string{"raw_syscalls:*"}}, func(string) error {
			say()
			return nil
		})
		return err
	})
	return err
}

// TestKilledTrace: the next process leaves the kernel as if nobody had traced.
func TestKilledTrace(t *testing.T) {
	require(t)
	defer read(t)()
	record := filepath.Join(t.TempDir(), "trace.json")
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(self)
	cmd.Env = append(os.Environ(), traceUntilKilled+"="+record)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	said, err := bufio.NewReader(out).ReadString('\n')
	if said != "tracing\n" {
		t.Errorf("it said %q, %v", said, err)
	}
	if err := cmd.Process.Kill(); err != nil {
		t.Error(err)
	}
	_ = cmd.Wait()
	if now := file(t, "current_tracer"); now != "function_graph" {
		t.Errorf("the killed process left %s: nothing to be proved", now)
	}
	if left := left(t); len(left) != 1 {
		t.Errorf("the killed process left %v: nothing to be proved", left)
	}

	tr := newTracer(t, record)
	if now := file(t, "current_tracer"); now != "nop" {
		t.Errorf("the tracer is still %s", now)
	}
	if now := file(t, "set_graph_function"); strings.Contains(now, "vfs_read") {
		t.Errorf("the filter is still %s", now)
	}
	if left := left(t); len(left) != 0 {
		t.Errorf("these instances are left: %v", left)
	}
	if _, err := tr.Trace(t.Context(), callGraph("", 1), func(string) error { return nil }); err != nil {
		t.Errorf("the next trace: %v", err)
	}
}

func left(t *testing.T) []string {
	t.Helper()
	dirs, err := filepath.Glob(filepath.Join(tracefs, "instances", "*"))
	if err != nil {
		t.Fatal(err)
	}
	return dirs
}
