//go:build linux

package ftrace

import (
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/test/kit/errtest"
)

// A second trace is rejected with the owner's name, and the first restores all
// settings.
func TestExclusiveTracer(t *testing.T) {
	config := fakeTracefs(t)
	first, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	second, err := New(config) // as in another process
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	lines, done := make(chan string), make(chan error, 1)
	go func() {
		err := trace(ctx, first, Request{Tracer: "function_graph", GraphFunctions: []string{"vfs_read", "vfs_w*"}, Owner: "alice"},
			func(line string) error { lines <- line; return nil })
		done <- err
	}()
	kernel, err := os.OpenFile(filepath.Join(config.Root, "trace_pipe"), os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer kernel.Close()
	if _, err := kernel.WriteString(" 0)   0.643 us    |  vfs_read();\n"); err != nil {
		t.Fatal(err)
	}
	if line := <-lines; !strings.HasSuffix(line, "vfs_read();") {
		t.Errorf("line = %q, want the vfs_read call", line)
	}
	want := maps.Clone(idleSettings)
	want["current_tracer"] = "function_graph"
	want["set_graph_function"] = "vfs_read\nvfs_w*"
	want["buffer_percent"] = "0"
	if diff := cmp.Diff(want, readSettings(t, config.Root)); diff != "" {
		t.Errorf("settings during the trace (-want +got):\n%s", diff)
	}

	none := func(line string) error { return errors.New("traced " + line) }
	err = trace(t.Context(), second, Request{Tracer: "function_graph"}, none)
	e := errs.From(err)
	if e == nil || e.Code != codes.FailedPrecondition || !errtest.Is(e, "FAILED_PRECONDITION: alice") || e.Meta["owner"] != "alice" ||
		!strings.Contains(e.Message, "alice has been using the tracer function_graph for ") {
		t.Errorf("second Trace() = %+v, want FAILED_PRECONDITION: alice naming alice", e)
	}
	if n, err := second.Sweep(); n != 0 || err != nil {
		t.Errorf("Sweep() = %d, %v; want 0, nil", n, err)
	}

	cancel()
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Errorf("Trace() = %v, want context.Canceled", err)
	}
	if diff := cmp.Diff(idleSettings, readSettings(t, config.Root)); diff != "" {
		t.Errorf("settings after the trace (-want +got):\n%s", diff)
	}
}

func TestNewResetsAbandonedTracer(t *testing.T) {
	config := fakeTracefs(t)
	s, err := acquireTop(config.Root, config.Record, "", "function")
	if err != nil {
		t.Fatal(err)
	}
	if err := s.setUp(plan{tracer: "function", functions: []string{"vfs_read"}}); err != nil {
		t.Fatal(err)
	}
	unlock(s.lock) // simulate process death
	if _, err := New(config); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(idleSettings, readSettings(t, config.Root)); diff != "" {
		t.Errorf("settings after the trace (-want +got):\n%s", diff)
	}
}

func TestForeignTraceIsUntouched(t *testing.T) {
	for file, value := range map[string]string{"current_tracer": "function", "set_event": "sched:sched_switch"} {
		config := fakeTracefs(t)
		writeFile(t, config.Root, file, value)
		before := readSettings(t, config.Root)
		tr, err := New(config)
		if err != nil {
			t.Fatal(err)
		}
		err = trace(t.Context(), tr, Request{Tracer: "function_graph"}, func(line string) error { return errors.New("traced " + line) })
		if e := errs.From(err); e == nil || e.Code != codes.FailedPrecondition || !strings.Contains(e.Message, value) {
			t.Errorf("%s: unexpected result %+v", file, e)
		}
		if diff := cmp.Diff(before, readSettings(t, config.Root)); diff != "" {
			t.Errorf("%s: afterwards (-want +got):\n%s", file, diff)
		}
	}
}

func TestHarmfulTracersAreNotOffered(t *testing.T) {
	tr, err := New(fakeTracefs(t))
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff([]string{"events", "function", "function_graph", "nop"}, tr.Available()); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func TestPanicReleasesTracer(t *testing.T) {
	config := fakeTracefs(t)
	tr, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	kernel, err := os.OpenFile(filepath.Join(config.Root, "trace_pipe"), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer kernel.Close()
	// The second trace can start only if the first released the lock.
	for range 2 {
		if _, err := kernel.WriteString("line\n"); err != nil {
			t.Fatal(err)
		}
		panicked := panics.Catch(func() {
			err = trace(t.Context(), tr, Request{Tracer: "function_graph"}, func(string) error { panic("planted") })
		})
		if panicked == nil {
			t.Fatalf("Trace() = %v, want a panic", err)
		}
		if diff := cmp.Diff(idleSettings, readSettings(t, config.Root)); diff != "" {
			t.Errorf("settings after the panic (-want +got):\n%s", diff)
		}
	}
}
