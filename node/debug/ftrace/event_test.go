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
	err := trace(t.Context(), tr, Request{Tracer: "events", Functions: []string{"sched:sched_process_ex[ei]*"}}, func(line string) error {
		if !isLossNotice(line) && !strings.Contains(line, ": sched_process_exec: ") && !strings.Contains(line, ": sched_process_exit: ") {
			t.Errorf("line %q does not match the filter", line)
		}
		if strings.Contains(line, program) {
			return errStop
		}
		return nil
	})
	if !errors.Is(err, errStop) {
		t.Errorf("Trace() = %v; want the error from emit", err)
	}
}

func TestDeadlineWithoutEvents(t *testing.T) {
	tr := newKernelTracer(t)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	quiet := Request{Tracer: "nop", Events: []string{"sched:sched_process_hang"}}
	if err := trace(ctx, tr, quiet, func(string) error { return nil }); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("trace() = %v, want DeadlineExceeded", err)
	}
}

// isLossNotice reports whether line is like "CPU:3 [LOST 17 EVENTS]".
func isLossNotice(line string) bool { return strings.Contains(line, " [LOST ") }

func TestLostEventsAreReported(t *testing.T) {
	tr := newKernelTracer(t)
	defer loopInBackground(t, func() error { unix.Getppid(); return nil })()
	stalled := false
	err := trace(t.Context(), tr, Request{Tracer: "events", Events: []string{"raw_syscalls:sys_enter"}}, func(line string) error {
		for !stalled {
			stalled = hasOverrun(t, tr)
		}
		if isLossNotice(line) {
			return errStop
		}
		return nil
	})
	if !errors.Is(err, errStop) {
		t.Errorf("Trace() = %v; want lost events", err)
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
	r := Request{Tracer: "events", Events: []string{"sched:sched_switch"}}
	run := func() error { return trace(t.Context(), tr, r, func(string) error { return errStop }) }
	var all []*Recording
	for range maxInstances {
		s, err := newInstance(tr.root)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, s)
	}
	if err := run(); !errtest.Is(err, "FAILED_PRECONDITION: traces are already in progress") {
		t.Errorf("Trace() at the limit = %v, want FAILED_PRECONDITION: traces are already in progress", err)
	}
	for i, s := range all {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		if err := run(); !errors.Is(err, errStop) {
			t.Errorf("Trace() after closing %d instances = %v, want a line", i+1, err)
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
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if err := trace(ctx, tr, Request{Tracer: "blk"}, func(string) error { return nil }); !errors.Is(err, context.DeadlineExceeded) {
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
		err := trace(t.Context(), tr, c.r, func(line string) error { return fmt.Errorf("traced %q", line) })
		e := errs.From(err)
		if e == nil || e.Code != codes.InvalidArgument || !errtest.Is(e, c.reason) || !strings.Contains(e.Message, c.wantText) || e.Hint == "" {
			t.Errorf("Trace(%+v) = %+v, want InvalidArgument naming the value", c.r, e)
		}
	}
}

type fixedThreads []uint32

func (f fixedThreads) List() ([]uint32, error) { return f, nil }
func (fixedThreads) Close()                    {}

func TestTraceOnlySomeThreads(t *testing.T) {
	tr := newKernelTracer(t)
	if ns, _ := os.Readlink("/proc/self/ns/pid"); ns != "pid:[4026531836]" {
		t.Skip("SKIP reason: the kernel knows this test's processes by other IDs")
	}
	startLoop := func(t *testing.T, command string) (pid uint32) {
		shell := exec.CommandContext(t.Context(), "sh", "-c", "while "+command+"; do :; done")
		if err := shell.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = shell.Wait() })
		return uint32(shell.Process.Pid)
	}
	startLoop(t, "/bin/true")
	for _, r := range []Request{
		{Tracer: tracerEvents, Events: []string{"sched:sched_process_exit"}},
		{Tracer: tracerFunction, Functions: []string{"do_exit"}},
	} {
		t.Run(r.Tracer, func(t *testing.T) {
			if !slices.Contains(tr.Available(), r.Tracer) {
				t.Skip("SKIP reason: the kernel lacks the tracer")
			}
			shell := startLoop(t, "sleep 0.01")
			r.Threads = func() (Threads, error) { return fixedThreads{shell}, nil }
			lines := 0
			err := trace(t.Context(), tr, r, func(line string) error {
				if strings.Contains(line, "true-") {
					t.Errorf("line %q is not of the shell's children", line)
				}
				lines++
				if lines == 20 {
					return errStop
				}
				return nil
			})
			if !errors.Is(err, errStop) {
				t.Errorf("trace() = %v, want the exits of the shell's children", err)
			}
		})
	}
}
