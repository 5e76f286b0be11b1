//go:build linux

package ftrace

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	defaultRoot   = "/sys/kernel/tracing"
	defaultRecord = "/run/trivet/trace.json"
)

// Config configures a Tracer. The zero value uses the standard paths.
type Config struct {
	// Root is the tracefs mount point. The default is /sys/kernel/tracing, which is
	// mounted if necessary.
	Root string
	// Record is the file that records the owner of the top-level instance. All
	// processes on a machine should use the same one. The default is
	// /run/trivet/trace.json.
	Record string
}

// Tracer traces the kernel. It is safe for concurrent use and need not be closed.
type Tracer struct {
	root, record string
	tracers      map[string]placement
}

// placement is the kind of instance in which a tracer can run.
type placement int

const (
	anyInstance placement = iota // try a private instance, then the top-level one
	privateInstance
	topInstance
)

// Request describes a trace.
type Request struct {
	// Tracer is one of Available.
	Tracer string
	// Functions restricts the tracer to these names or patterns (vfs_*, or !vfs_read
	// to exclude). Empty means all. For the nop and events tracers, the entries are
	// treated as Events.
	Functions []string
	// GraphFunctions restricts function_graph to these functions and their callees.
	GraphFunctions []string
	// Events lists events to enable with any tracer, such as sched:sched_switch or
	// syscalls:sys_enter_*.
	Events []string
	// Threads, if not nil, restricts the trace to the threads of its result and their
	// descendants. The recording closes the result.
	Threads func() (Threads, error)
	// Owner appears in the error returned to conflicting traces.
	Owner string
}

// New removes abandoned traces and probes the kernel's tracers. If this process
// cannot trace at all, the error has code Unavailable.
func New(c Config) (*Tracer, error) {
	t := &Tracer{root: cmp.Or(c.Root, defaultRoot), record: cmp.Or(c.Record, defaultRecord)}
	if c.Root == "" && !fileExists(t.root, "available_tracers") {
		if err := unix.Mount("tracefs", t.root, "tracefs", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
			return nil, tracefsError("mount tracefs at %s: %w", t.root, err)
		}
	}
	listed, err := readSetting(t.root, "available_tracers")
	if err != nil {
		return nil, tracefsError("list kernel tracers: %w", err)
	}
	if _, err := t.Sweep(); err != nil {
		return nil, err
	}
	t.tracers, err = probeTracers(t.root, strings.Fields(listed))
	if err != nil {
		return nil, err
	}
	return t, nil
}

// Available returns the sorted names of the usable tracers.
func (t *Tracer) Available() []string {
	out := slices.AppendSeq([]string{tracerEvents}, maps.Keys(t.tracers))
	slices.Sort(out)
	return out
}

// Sweep removes the traces of dead trivet processes and returns their number.
func (t *Tracer) Sweep() (int, error) {
	swept := 0
	var failures []error
	dirs, err := filepath.Glob(filepath.Join(t.root, "instances", instancePrefix+"*"))
	if err != nil {
		return 0, err
	}
	for _, dir := range dirs {
		ok, err := sweepInstance(dir)
		if ok {
			swept++
		}
		failures = append(failures, err)
	}
	lock, err := lockDir(t.root)
	if lock != nil {
		defer unlock(lock)
		var ok bool
		if ok, err = sweepTop(t.root, t.record); ok {
			swept++
		}
	}
	if err := errors.Join(append(failures, err)...); err != nil {
		return swept, fmt.Errorf("sweep old traces: %w", err)
	}
	return swept, nil
}

// Open acquires and configures a tracefs instance for r, with tracing off. If it
// fails or panics, it leaves the kernel unchanged. Otherwise the caller must close the
// recording.
func (t *Tracer) Open(r Request) (*Recording, error) {
	p, err := newPlan(r)
	if err != nil {
		return nil, err
	}
	p.events, err = expandEvents(t.root, p.events)
	if err != nil {
		return nil, err
	}
	return t.openRecording(p, r)
}

// openRecording prefers a private instance, and uses the top-level one only for a
// tracer that needs it.
func (t *Tracer) openRecording(p plan, r Request) (*Recording, error) {
	placed, known := t.tracers[p.tracer]
	if !known {
		return nil, t.unavailableError(r.Tracer, nil)
	}
	if placed != topInstance {
		rec, err := newInstance(t.root)
		if err != nil {
			return nil, err
		}
		err = rec.setUpOrClose(p)
		if err == nil {
			return rec, nil
		}
		if placed == privateInstance || !errors.Is(err, errTopLevelOnly) {
			return nil, t.translateError(r.Tracer, err)
		}
	}
	rec, err := acquireTop(t.root, t.record, r.Owner, p.tracer)
	if err != nil {
		return nil, err
	}
	if err := rec.setUpOrClose(p); err != nil {
		return nil, t.translateError(r.Tracer, err)
	}
	return rec, nil
}

// translateError converts a tracerError into an error for the user.
func (t *Tracer) translateError(tracer string, err error) error {
	switch _, refused := errors.AsType[*tracerError](err); {
	case !refused:
		return err
	case errors.Is(err, unix.EBUSY):
		return busyError("a trace is already in progress that conflicts with tracer %s", tracer).WithHint("wait for it to finish")
	}
	return t.unavailableError(tracer, err)
}

func (t *Tracer) unavailableError(tracer string, cause error) error {
	hint := "available tracers: " + strings.Join(t.Available(), ", ")
	if cause == nil {
		return errs.Errorf(codes.InvalidArgument, "requested tracer not available: %.40q", tracer).WithHint("%s", hint)
	}
	return errs.Errorf(codes.InvalidArgument, "requested tracer not available: %s: %w", tracer, cause).WithHint("%s", hint)
}

// bufferKiB returns the per-CPU buffer size: 4 MiB in total, but at least 128 KiB
// each.
func bufferKiB() string {
	return strconv.Itoa(max(128, 4096/runtime.NumCPU()))
}

// isNotFound reports whether err means that a file or filter target does not exist.
func isNotFound(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.EINVAL)
}
