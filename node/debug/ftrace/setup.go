//go:build linux

package ftrace

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// errTopLevelOnly indicates that a tracer cannot run in a private instance.
var errTopLevelOnly = errors.New("tracer requires the top-level instance")

// tracerError indicates that the kernel rejected a tracer.
type tracerError struct{ err error }

func (e *tracerError) Error() string { return e.err.Error() }
func (e *tracerError) Unwrap() error { return e.err }

// setUpOrClose calls setUp and closes r if it fails or panics.
func (r *Recording) setUpOrClose(p plan) (err error) {
	ready := false
	defer func() {
		if !ready {
			err = errors.Join(err, r.Close())
		}
	}()
	err = r.setUp(p)
	ready = err == nil
	return err
}

// setUp configures the instance with tracing off. It selects the tracer last:
// without filters, the kernel would patch every function, which can stall a small
// machine for seconds.
func (r *Recording) setUp(p plan) error {
	if err := writeSetting(r.dir, "tracing_on", "0"); err != nil {
		return tracefsError("prepare trace: %w", err)
	}
	if r.instance {
		if err := writeSetting(r.dir, "buffer_size_kb", bufferKiB()); err != nil {
			return tracefsError("prepare trace: %w", err)
		}
	} else if err := writeSetting(r.dir, "trace"); err != nil { // clear stale events
		return tracefsError("prepare trace: %w", err)
	}
	// By default, readers wake only when the buffer is half full.
	if err := writeSetting(r.dir, "buffer_percent", "0"); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return tracefsError("prepare trace: %w", err)
	}
	if err := r.setFilters(p); err != nil {
		return err
	}
	if err := r.restrictThreads(p); err != nil {
		return err
	}
	if p.tracer == tracerGraph {
		if err := muteFunctions(r.dir); err != nil {
			return tracefsError("prepare trace: %w", err)
		}
		r.muted = true
	}
	switch err := writeSetting(r.dir, "current_tracer", p.tracer); {
	case err == nil:
		return nil
	case r.instance && errors.Is(err, unix.EINVAL):
		return errTopLevelOnly
	default:
		return &tracerError{err}
	}
}

// muteFunctions silences the function tracers by restricting them to an unused PID.
//
// The kernel flags a task while it is inside a graph function. If the function is
// entered while tracing is off, or returns after the tracer is removed, the flag
// sticks and the task's next call is traced regardless of filters. So
// function_graph must be muted whenever tracing is off.
func muteFunctions(dir string) error {
	pidMax, err := readSetting("/proc/sys/kernel", "pid_max")
	if err != nil {
		return err
	}
	n, err := strconv.Atoi(pidMax)
	if err != nil {
		return err
	}
	return writeSetting(dir, pidFilterFile, strconv.Itoa(n-1))
}

// pidFilterFile restricts function tracing to the listed PIDs. Empty means all.
const pidFilterFile = "set_ftrace_pid"

func (r *Recording) setFilters(p plan) error {
	for _, f := range []struct {
		file, kind string
		values     []string
	}{
		{"set_ftrace_filter", "function", p.functions},
		{"set_graph_function", "graph", p.graph},
	} {
		if len(f.values) == 0 {
			continue // the initial empty list matches everything
		}
		if strings.HasPrefix(f.values[0], "!") {
			// A leading exclusion needs a set to subtract from.
			f.values = append([]string{"*"}, f.values...)
		}
		err := writeSetting(r.dir, f.file, f.values...)
		var v *valueError
		switch {
		case err == nil:
		case errors.As(err, &v) && isNotFound(err):
			return badFilter("setting %s filter failed: no traceable function matches %s", f.kind, v.value).
				WithHint("the function may be inlined or in an unloaded kernel module; try a pattern such as %s*", v.value)
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission):
			return &tracerError{err}
		default:
			return badFilter("setting %s filter failed: %w", f.kind, err)
		}
		if matchesAll, err := fileHasPrefix(r.dir, f.file, "#"); err != nil {
			return tracefsError("read %s filter: %w", f.kind, err)
		} else if matchesAll {
			// To the kernel an empty list means all functions.
			return badFilter("%s filter excludes every function", f.kind).WithHint("remove some of the ! exclusions")
		}
	}
	if len(p.events) == 0 {
		return nil
	}
	names := make([]string, len(p.events))
	for i, e := range p.events {
		names[i] = e.String()
	}
	if err := writeSetting(r.dir, "set_event", names...); err != nil {
		return badFilter("enable events: %w", err).WithHint("see available_events in tracefs")
	}
	return nil
}

// expandEvents replaces patterns with the matching kernel events.
func expandEvents(root string, events []event) ([]event, error) {
	var out []event
	for _, e := range events {
		entries, err := os.ReadDir(filepath.Join(root, "events", e.system))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, tracefsError("list kernel events: %w", err)
		}
		found := false
		for _, entry := range entries {
			if ok, _ := path.Match(e.name, entry.Name()); ok && entry.IsDir() {
				found = true
				out = append(out, event{e.system, entry.Name()})
			}
		}
		if !found {
			hint := fmt.Sprintf("use %s:* to trace the whole subsystem", e.system)
			if len(entries) == 0 {
				hint = "see available_events in tracefs"
			}
			return nil, badFilter("unknown kernel event %s", e).WithHint("%s", hint)
		}
	}
	return out, nil
}
