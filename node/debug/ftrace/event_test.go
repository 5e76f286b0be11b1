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

	"trivet/internal/callgraph"
	"trivet/internal/errs"
)

var errEnough = errors.New("seen enough")

// meanwhile repeats do until the test calls the function that it returns.
func meanwhile(t *testing.T, do func() error) (stop func()) {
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

// TestEventsOfTheKernel: this works also where function tracing is not allowed.
func TestEventsOfTheKernel(t *testing.T) {
	tr := machine(t)
	program := filepath.Join(t.TempDir(), "seen-by-the-tracer")
	if err := os.Symlink("/proc/self/exe", program); err != nil {
		t.Fatal(err)
	}
	stop := meanwhile(t, func() error {
		cmd := exec.Command(program)
		cmd.Env = append(os.Environ(), endAtOnce+"=1")
		return cmd.Run()
	})
	defer stop()
	stats, err := tr.Trace(t.Context(), Request{Tracer: "events", Functions: []string{"sched:sched_process_ex[ei]*"}}, func(line string) error {
		if callgraph.LostEvents(line) == 0 && !strings.Contains(line, ": sched_process_exec: ") && !strings.Contains(line, ": sched_process_exit: ") {
			t.Errorf("nobody asked for %q", line)
		}
		if strings.Contains(line, program) {
			return errEnough
		}
		return nil
	})
	if !errors.Is(err, errEnough) {
		t.Errorf("after %+v: %v", stats, err)
	}
}

// TestLimits: a trace ends by itself after its lines or its time.
func TestLimits(t *testing.T) {
	tr := machine(t)
	busy := Request{Tracer: "nop", Events: []string{"raw_syscalls:sys_enter"}}
	quiet := Request{Tracer: "nop", Events: []string{"sched:sched_process_hang"}}
	run := func(t *testing.T, ctx context.Context, r Request) (lines int, stats Stats, err error) {
		t.Helper()
		stats, err = tr.Trace(ctx, r, func(string) error { lines++; return nil })
		if lines != stats.Lines {
			t.Errorf("%d lines came, %+v were counted", lines, stats)
		}
		return lines, stats, err
	}
	t.Run("lines", func(t *testing.T) {
		defer meanwhile(t, func() error { unix.Getppid(); return nil })()
		r := busy
		r.MaxLines = 7
		if n, _, err := run(t, t.Context(), r); n != 7 || err != nil {
			t.Errorf("%d lines, %v", n, err)
		}
	})
	t.Run("time while much happens", func(t *testing.T) {
		defer meanwhile(t, func() error { unix.Getppid(); return nil })()
		r := busy
		r.For = 20 * time.Millisecond
		if n, _, err := run(t, t.Context(), r); n == 0 || err != nil {
			t.Errorf("%d lines, %v", n, err)
		}
	})
	t.Run("time while nothing happens", func(t *testing.T) {
		r := quiet
		r.For = 20 * time.Millisecond
		if n, _, err := run(t, t.Context(), r); n != 0 || err != nil {
			t.Errorf("%d lines, %v", n, err)
		}
	})
	t.Run("the caller's end while nothing happens", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		if _, _, err := run(t, ctx, quiet); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
	})
}

// TestLostEventsAreCounted: who reads too slowly learns how much is missing.
func TestLostEventsAreCounted(t *testing.T) {
	tr := machine(t)
	defer meanwhile(t, func() error { unix.Getppid(); return nil })()
	stalled := false
	stats, err := tr.Trace(t.Context(), Request{Tracer: "events", Events: []string{"raw_syscalls:sys_enter"}}, func(line string) error {
		for !stalled {
			stalled = overrun(t, tr)
		}
		if callgraph.LostEvents(line) > 0 {
			return errEnough
		}
		return nil
	})
	if !errors.Is(err, errEnough) || stats.Lost == 0 {
		t.Errorf("%+v, %v", stats, err)
	}
}

// overrun tells whether the kernel has written over what nobody had read.
func overrun(t *testing.T, tr *Tracer) bool {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(tr.root, "instances", instancePrefix+"*", "per_cpu", "*", "stats"))
	if err != nil || len(files) == 0 {
		t.Fatalf("no statistics of the buffer: %v", err)
	}
	return slices.ContainsFunc(files, func(file string) bool {
		raw, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		return !strings.Contains(string(raw), "\noverrun: 0\n")
	})
}

// TestFourTracesAtATime, of the whole machine; the fifth is told.
func TestFourTracesAtATime(t *testing.T) {
	tr := machine(t)
	r := Request{Tracer: "events", Events: []string{"sched:sched_switch"}, MaxLines: 1}
	trace := func() error {
		_, err := tr.Trace(t.Context(), r, func(string) error { return nil })
		return err
	}
	var all []*space
	for range maxInstances {
		s, err := newInstance(tr.root)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, s)
	}
	if err := trace(); errs.Code(err) != codes.FailedPrecondition || errs.Reason(err) != "LIMIT_TRACES" {
		t.Errorf("one more: %v", err)
	}
	for i, s := range all {
		if err := s.close(); err != nil {
			t.Error(err)
		}
		if err := trace(); err != nil {
			t.Errorf("after %d have ended: %v", i+1, err)
		}
	}
}

// TestWhatAKilledProcessLeaves is removed; what a living one has stays.
func TestWhatAKilledProcessLeaves(t *testing.T) {
	tr := machine(t)
	alive, err := newInstance(tr.root)
	if err != nil {
		t.Fatal(err)
	}
	killed, err := newInstance(tr.root)
	if err != nil {
		t.Fatal(err)
	}
	unlock(killed.lock) // as the kernel does
	if n, err := tr.Sweep(); n != 1 || err != nil {
		t.Errorf("swept %d, %v", n, err)
	}
	if left := instances(t, tr); !slices.Equal(left, []string{alive.dir}) {
		t.Errorf("left are %v, not %s", left, alive.dir)
	}
	if err := alive.close(); err != nil {
		t.Error(err)
	}
}

// TestTracerThatExistsOnce works also where the kernel keeps the filters of
// functions from us, and ends.
func TestTracerThatExistsOnce(t *testing.T) {
	tr := machine(t)
	if !slices.Contains(tr.Available(), "blk") {
		t.Skip("SKIP reason: this process may not trace block devices")
	}
	if _, err := tr.Trace(t.Context(), Request{Tracer: "blk", For: 20 * time.Millisecond}, func(string) error { return nil }); err != nil {
		t.Error(err)
	}
	if now, err := get(tr.root, "current_tracer"); now != tracerNop || err != nil {
		t.Errorf("the tracer is still %s, %v", now, err)
	}
}

// TestWhatTheKernelDoesNotHave is the caller's mistake, and is named.
func TestWhatTheKernelDoesNotHave(t *testing.T) {
	tr := machine(t)
	for _, c := range []struct {
		r            Request
		reason, says string
	}{
		{Request{Tracer: "functoin"}, "TRACER_UNAVAILABLE", "functoin"},
		{Request{Tracer: ""}, "TRACER_UNAVAILABLE", `""`},
		{Request{Tracer: "mmiotrace"}, "TRACER_UNAVAILABLE", "mmiotrace"},
		{Request{Tracer: "events", Events: []string{"sched:no_such_event"}}, "BAD_TRACE_FILTER", "sched:no_such_event"},
		{Request{Tracer: "events", Events: []string{"nosystem:*"}}, "BAD_TRACE_FILTER", "nosystem:*"},
	} {
		_, err := tr.Trace(t.Context(), c.r, func(line string) error { return fmt.Errorf("traced %q", line) })
		e := errs.From(err)
		if e == nil || e.Code != codes.InvalidArgument || e.Reason != c.reason || !strings.Contains(e.Message, c.says) || e.Hint == "" {
			t.Errorf("%+v: %+v", c.r, e)
		}
	}
}
