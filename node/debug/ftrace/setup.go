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

// errNotHere says that a tracer cannot run in an instance.
var errNotHere = errors.New("the tracer exists only once")

// refusal is the kernel's answer to the name of a tracer.
type refusal struct{ err error }

func (r *refusal) Error() string { return r.err.Error() }
func (r *refusal) Unwrap() error { return r.err }

// setUpOrClose calls setUp and closes s if it fails or panics.
func (s *space) setUpOrClose(p plan) (err error) {
	ready := false
	defer func() {
		if !ready {
			err = errors.Join(err, s.close())
		}
	}()
	err = s.setUp(p)
	ready = err == nil
	return err
}

// setUp prepares the space; nothing is traced until tracing_on is set. The
// tracer comes last: before its filters it would patch every function of the
// kernel, which alone can stop a small machine for seconds.
func (s *space) setUp(p plan) error {
	if err := set(s.dir, "tracing_on", "0"); err != nil {
		return noTracefs("prepare the trace: %w", err)
	}
	if s.instance {
		if err := set(s.dir, "buffer_size_kb", bufferKiB()); err != nil {
			return noTracefs("prepare the trace: %w", err)
		}
	} else if err := set(s.dir, "trace"); err != nil { // what was left in the buffer
		return noTracefs("prepare the trace: %w", err)
	}
	// Otherwise a reader that waits is woken only when half of it is full.
	if err := set(s.dir, "buffer_percent", "0"); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return noTracefs("prepare the trace: %w", err)
	}
	if err := s.setFilters(p); err != nil {
		return err
	}
	if p.tracer == tracerGraph {
		if err := hold(s.dir); err != nil {
			return noTracefs("prepare the trace: %w", err)
		}
		s.held = true
	}
	switch err := set(s.dir, "current_tracer", p.tracer); {
	case err == nil:
		return nil
	case s.instance && errors.Is(err, unix.EINVAL):
		return errNotHere
	default:
		return &refusal{err}
	}
}

// hold keeps the function tracers from all processes, by limiting them to a number
// that none has. The kernel notes in a process that it is inside of one of the
// graph's functions; when that function begins while tracing is off, or ends after
// the tracer has gone, the note stays, and the process's next call is traced
// whatever it is. So tracing is on, or held, while there is a call graph.
func hold(dir string) error {
	highest, err := get("/proc/sys/kernel", "pid_max")
	if err != nil {
		return err
	}
	n, err := strconv.Atoi(highest)
	if err != nil {
		return err
	}
	return set(dir, heldProcesses, strconv.Itoa(n-1))
}

// heldProcesses has the only processes whose functions are traced; none means all.
const heldProcesses = "set_ftrace_pid"

func (s *space) setFilters(p plan) error {
	for _, f := range []struct {
		file, what string
		values     []string
	}{
		{"set_ftrace_filter", "function", p.functions},
		{"set_graph_function", "graph", p.graph},
	} {
		if len(f.values) == 0 {
			continue // lists are empty in the beginning: everything
		}
		if strings.HasPrefix(f.values[0], "!") {
			// There is nothing yet that it could be taken out of.
			f.values = append([]string{"*"}, f.values...)
		}
		err := set(s.dir, f.file, f.values...)
		var v *valueError
		switch {
		case err == nil:
		case errors.As(err, &v) && notFound(err):
			return badFilter("setting %s filter failed: the kernel has no function %s that can be traced", f.what, v.value).
				WithHint("it may be inlined, or belong to a module that is not loaded; patterns such as %s* find relatives", v.value)
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission):
			return &refusal{err}
		default:
			return badFilter("setting %s filter failed: %w", f.what, err)
		}
		if everything, err := begins(s.dir, f.file, "#"); err != nil {
			return noTracefs("read the %s filter: %w", f.what, err)
		} else if everything {
			// To the kernel an empty list means all functions.
			return badFilter("the %s filter leaves no function", f.what).WithHint("take fewer functions out with !")
		}
	}
	if len(p.events) == 0 {
		return nil
	}
	names := make([]string, len(p.events))
	for i, e := range p.events {
		names[i] = e.String()
	}
	if err := set(s.dir, "set_event", names...); err != nil {
		return badFilter("trace events: %w", err).WithHint("available_events in tracefs lists them")
	}
	return nil
}

// expand replaces patterns by the events that the kernel has.
func expand(root string, events []event) ([]event, error) {
	var out []event
	for _, e := range events {
		entries, err := os.ReadDir(filepath.Join(root, "events", e.system))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, noTracefs("list the kernel's events: %w", err)
		}
		found := false
		for _, entry := range entries {
			if ok, _ := path.Match(e.name, entry.Name()); ok && entry.IsDir() {
				found = true
				out = append(out, event{e.system, entry.Name()})
			}
		}
		if !found {
			hint := fmt.Sprintf("%s:* traces all of this system", e.system)
			if len(entries) == 0 {
				hint = "available_events in tracefs lists them all"
			}
			return nil, badFilter("the kernel has no event %s", e).WithHint("%s", hint)
		}
	}
	return out, nil
}
