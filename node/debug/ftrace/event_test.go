//go:build e2e

package ftrace

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

var errStop = errors.New("seen enough")

// loopInBackground calls do repeatedly until stop is called.
func loopInBackground(t *testing.T, do func() error) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			if err := do(); err != nil {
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

// Event tracing works even on kernels that forbid function tracing.
func TestTraceEvents(t *testing.T) {
	tr := newKernelTracer(t)
	program := filepath.Join(t.TempDir(), "seen-by-the-tracer")
	if err := os.Symlink("/proc/self/exe", program); err != nil {
		t.Fatal(err)
	}
	stop := loopInBackground(t, func() error {
		cmd := exec.Command(program)
		cmd.Env = append(os.Environ(), exitEnv+"=1")
		return cmd.Run()
	})
	defer stop()
	stats, err := tr.Trace(t.Context(), Request{Tracer: "events", Functions: []string{"sched:sched_process_ex[ei]*"}}, func(line string) error {
		if lostEvents(line) == 0 && !strings.Contains(line, ": sched_process_exec: ") && !strings.Contains(line, ": sched_process_exit: ") {
			t.Errorf("line %q does not match the filter", line)
		}
		if strings.Contains(line, program) {
			return errStop
		}
		return nil
	})
	if !errors.Is(err, errStop) {
		t.Errorf("Trace() = %+v, %v; want the error from emit", stats, err)
	}
}

func TestLimits(t *testing.T) {
	tr := newKernelTracer(t)
	busy := Request{Tracer: "nop", Events: []string{"raw_syscalls:sys_enter"}}
	quiet := Request{Tracer: "nop", Events: []string{"sched:sched_process_hang"}}
	run := func(t *testing.T, ctx context.Context, r Request) (lines int, stats Stats, err error) {
		t.Helper()
		stats, err = tr.Trace(ctx, r, func(string) error { lines++; return nil })
		if lines != stats.Lines {
			t.Errorf("emitted %d lines, but stats = %+v", lines, stats)
		}
		return lines, stats, err
	}
	t.Run("lines", func(t *testing.T) {
		defer loopInBackground(t, func() error { unix.Getppid(); return nil })()
		r := busy
		r.MaxLines = 7
		if n, _, err := run(t, t.Context(), r); n != 7 || err != nil {
			t.Errorf("unexpected result: %d lines, %v", n, err)
		}
	})
	t.Run("duration with events", func(t *testing.T) {
		defer loopInBackground(t, func() error { unix.Getppid(); return nil })()
		r := busy
		r.Duration = 20 * time.Millisecond
		if n, _, err := run(t, t.Context(), r); n == 0 || err != nil {
			t.Errorf("unexpected result: %d lines, %v", n, err)
		}
	})
	t.Run("duration without events", func(t *testing.T) {
		r := quiet
		r.Duration = 20 * time.Millisecond
		if n, _, err := run(t, t.Context(), r); n != 0 || err != nil {
			t.Errorf("unexpected result: %d lines, %v", n, err)
		}
	})
	t.Run("context deadline without events", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		if _, _, err := run(t, ctx, quiet); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Trace() = %v, want DeadlineExceeded", err)
		}
	})
}

func TestLostEventsAreCounted(t *testing.T) {
	tr := newKernelTracer(t)
	defer loopInBackground(t, func() error { unix.Getppid(); return nil })()
	stalled := false
	stats, err := tr.Trace(t.Context(), Request{Tracer: "events", Events: []string{"raw_syscalls:sys_enter"}}, func(line string) error {
		for !stalled {
			stalled = hasOverrun(t, tr)
		}
		if lostEvents(line) > 0 {
			return errStop
		}
		return nil
	})
	if !errors.Is(err, errStop) || stats.Lost == 0 {
		t.Errorf("Trace() = %+v, %v; want lost events", stats, err)
	}
}

// hasOverrun reports whether the kernel has overwritten unread events.
func hasOverrun(t *testing.T, tr *Tracer) bool {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(tr.root, "instances", instancePrefix+"*", "per_cpu", "*", "stats"))
	if err != nil || len(files) == 0 {
		t.Fatalf("no buffer statistics found: %v", err)
	}
	return slices.ContainsFunc(files, func(file string) bool {
		raw, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		return !strings.Contains(string(raw), "\noverrun: 0\n")
	})
}

func TestInstanceLimit(t *testing.T) {
	tr := newKernelTracer(t)
	r := Request{Tracer: "events", Events: []string{"sched:sched_switch"}, MaxLines: 1}
	trace := func() error {
		_, err := tr.Trace(t.Context(), r, func(string) error { return nil })
		return err
	}
	var all []*Session
	for range maxInstances {
		s, err := newInstance(tr.root)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, s)
	}
	if err := trace(); !errtest.Is(err, "FAILED_PRECONDITION: traces are already in progress") {
		t.Errorf("Trace() at the limit = %v, want FAILED_PRECONDITION: traces are already in progress", err)
	}
	for i, s := range all {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		if err := trace(); err != nil {
			t.Errorf("Trace() after closing %d instances = %v, want nil", i+1, err)
		}
	}
}

func TestSweepRemovesOnlyAbandonedInstances(t *testing.T) {
	tr := newKernelTracer(t)
	alive, err := newInstance(tr.root)
	if err != nil {
		t.Fatal(err)
	}
	killed, err := newInstance(tr.root)
	if err != nil {
		t.Fatal(err)
	}
	unlock(killed.lock) // simulate process death
	if n, err := tr.Sweep(); n != 1 || err != nil {
		t.Errorf("Sweep() = %d, %v; want 1, nil", n, err)
	}
	if left := listInstances(t, tr); !slices.Equal(left, []string{alive.dir}) {
		t.Errorf("instances = %v, want only %s", left, alive.dir)
	}
	if err := alive.Close(); err != nil {
		t.Error(err)
	}
}

// The blk tracer exercises the top-level instance even if function filters are
// inaccessible.
func TestTopLevelTracer(t *testing.T) {
	tr := newKernelTracer(t)
	if !slices.Contains(tr.Available(), "blk") {
		t.Skip("SKIP reason: this process may not trace block devices")
	}
	if err := writeSetting(tr.root, "set_event", printkEvent); err != nil {
		t.Fatal(err)
	}
	if _, err := tr.Trace(t.Context(), Request{Tracer: "blk", Duration: 20 * time.Millisecond}, func(string) error { return nil }); err != nil {
		t.Error(err)
	}
	if value, err := readSetting(tr.root, "current_tracer"); value != tracerNop || err != nil {
		t.Errorf("current_tracer = %s, %v; want nop", value, err)
	}
	if value, err := readSetting(tr.root, "set_event"); value != printkEvent || err != nil {
		t.Errorf("set_event = %s, %v; want %s", value, err, printkEvent)
	}
}

func TestUnknownTracerOrEvent(t *testing.T) {
	tr := newKernelTracer(t)
	for _, c := range []struct {
		r                Request
		reason, wantText string
	}{
		{Request{Tracer: "functoin"}, "INVALID_ARGUMENT: tracer not available", "functoin"},
		{Request{Tracer: ""}, "INVALID_ARGUMENT: tracer not available", `""`},
		{Request{Tracer: "mmiotrace"}, "INVALID_ARGUMENT: tracer not available", "mmiotrace"},
		{Request{Tracer: "events", Events: []string{"sched:no_such_event"}}, "INVALID_ARGUMENT", "sched:no_such_event"},
		{Request{Tracer: "events", Events: []string{"nosystem:*"}}, "INVALID_ARGUMENT", "nosystem:*"},
	} {
		_, err := tr.Trace(t.Context(), c.r, func(line string) error { return fmt.Errorf("traced %q", line) })
		e := errs.From(err)
		if e == nil || e.Code != codes.InvalidArgument || !errtest.Is(e, c.reason) || !strings.Contains(e.Message, c.wantText) || e.Hint == "" {
			t.Errorf("Trace(%+v) = %+v, want InvalidArgument naming the value", c.r, e)
		}
	}
}
