package ftrace

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	defaultRoot   = "/sys/kernel/tracing"
	defaultRecord = "/run/trivet/trace.json"
)

// Config is where a Tracer works. The zero value is right for a machine.
type Config struct {
	// Root is where tracefs is mounted. Empty means /sys/kernel/tracing, where it
	// is mounted if nobody has done so.
	Root string
	// Record is the file that says who uses the machine's one exclusive tracer.
	// All processes that trace on the machine should have the same; empty means
	// /run/trivet/trace.json.
	Record string
}

// Tracer traces the kernel. It is safe for concurrent use and needs no end.
type Tracer struct {
	root, record string
	tracers      map[string]place
}

// place is where a tracer can run.
type place int

const (
	untried  place = iota // in an instance if the kernel agrees, else in the top one
	instance              // in an instance
	top                   // only in the top instance
)

// Request says what to trace, and for how long.
type Request struct {
	// Tracer is one of Available.
	Tracer string
	// Functions limits the tracer to functions, by name or pattern (vfs_*, and
	// !vfs_read to leave one out); none means all. For the tracers nop and events
	// these are events, as in Events.
	Functions []string
	// GraphFunctions limits function_graph to what these functions call.
	GraphFunctions []string
	// Events are traced too, whatever the tracer: system:event or a pattern
	// (sched:sched_switch, syscalls:sys_enter_*).
	Events []string
	// MaxLines ends the trace after so many lines, zero never.
	MaxLines int
	// For ends the trace after that time, zero never.
	For time.Duration
	// Who is told to others who want the same tracer meanwhile.
	Who string
}

// Stats is what became of a trace.
type Stats struct {
	// Lines that were given to the caller.
	Lines int
	// Lost events: the kernel wrote them over before they were read.
	Lost int
}

// New looks at what the kernel offers, after it has removed what killed
// processes left behind. Its error has the reason TRACEFS_UNAVAILABLE when this
// machine or this process cannot trace at all.
func New(c Config) (*Tracer, error) {
	t := &Tracer{root: cmp.Or(c.Root, defaultRoot), record: cmp.Or(c.Record, defaultRecord)}
	if c.Root == "" && !has(t.root, "available_tracers") {
		if err := unix.Mount("tracefs", t.root, "tracefs", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
			return nil, noTracefs("mount tracefs at %s: %w", t.root, err)
		}
	}
	listed, err := get(t.root, "available_tracers")
	if err != nil {
		return nil, noTracefs("read the kernel's tracers: %w", err)
	}
	if _, err := t.Sweep(); err != nil {
		return nil, err
	}
	if t.tracers, err = probe(t.root, strings.Fields(listed)); err != nil {
		return nil, err
	}
	return t, nil
}

// Available lists the tracers that work here, in order.
func (t *Tracer) Available() []string {
	out := []string{tracerEvents}
	for name := range t.tracers {
		out = append(out, name)
	}
	slices.Sort(out)
	return out
}

// Sweep ends traces whose process is gone, and says how many there were. It
// touches nothing that a living process or another program made.
func (t *Tracer) Sweep() (int, error) {
	swept := 0
	var problems []error
	dirs, err := filepath.Glob(filepath.Join(t.root, "instances", instancePrefix+"*"))
	if err != nil {
		return 0, err
	}
	for _, dir := range dirs {
		ok, err := sweepInstance(dir)
		if ok {
			swept++
		}
		problems = append(problems, err)
	}
	lock, err := lockDir(t.root)
	if lock != nil {
		defer unlock(lock)
		var ok bool
		if ok, err = sweepTop(t.root, t.record); ok {
			swept++
		}
	}
	if err := errors.Join(append(problems, err)...); err != nil {
		return swept, fmt.Errorf("sweep old traces: %w", err)
	}
	return swept, nil
}

// Trace traces until the context or a limit of the request ends it, and calls
// emit with each line, from this goroutine and without the line's end. An error
// of emit ends the trace and is returned; so is the context's. The statistics
// are true in any case. While emit blocks, the kernel goes on tracing, up to
// the time limit, and loses what its buffer cannot hold.
func (t *Tracer) Trace(ctx context.Context, r Request, emit func(line string) error) (stats Stats, err error) {
	p, err := newPlan(r)
	if err != nil {
		return Stats{}, err
	}
	if p.events, err = expand(t.root, p.events); err != nil {
		return Stats{}, err
	}
	s, err := t.start(p, r)
	if err != nil {
		return Stats{}, err
	}
	defer func() {
		if closed := s.close(); closed != nil {
			err = errors.Join(err, closed)
		}
	}()
	return s.follow(ctx, r, emit)
}

// start finds a place for the trace and sets it up there, ready to be let go.
func (t *Tracer) start(p plan, r Request) (*space, error) {
	where, known := t.tracers[p.tracer]
	if !known {
		return nil, t.unavailable(r.Tracer, nil)
	}
	if where != top {
		s, err := newInstance(t.root)
		if err != nil {
			return nil, err
		}
		err = s.setUpOrClose(p)
		if err == nil {
			return s, nil
		}
		if where == instance || !errors.Is(err, errNotHere) {
			return nil, t.explain(r.Tracer, err)
		}
	}
	s, err := takeTop(t.root, t.record, r.Who, p.tracer)
	if err != nil {
		return nil, err
	}
	if err := s.setUpOrClose(p); err != nil {
		return nil, t.explain(r.Tracer, err)
	}
	return s, nil
}

// explain makes the kernel's refusal of a tracer one that a caller understands.
func (t *Tracer) explain(tracer string, err error) error {
	var refused *refusal
	switch {
	case !errors.As(err, &refused):
		return err
	case errors.Is(err, unix.EBUSY):
		return busy("a trace is already in progress that the tracer %s cannot run beside", tracer).WithHint("wait until it ends")
	}
	return t.unavailable(tracer, err)
}

func (t *Tracer) unavailable(tracer string, cause error) error {
	hint := "available here: " + strings.Join(t.Available(), ", ")
	if cause == nil {
		return errs.New(codes.InvalidArgument, "TRACER_UNAVAILABLE", "requested tracer not available: %.40q", tracer).WithHint("%s", hint)
	}
	return errs.New(codes.InvalidArgument, "TRACER_UNAVAILABLE", "requested tracer not available: %s: %w", tracer, cause).WithHint("%s", hint)
}

// bufferKiB is the size of an instance's buffer for each processor: four MiB for
// the machine, but enough for a burst on each processor.
func bufferKiB() string {
	return strconv.Itoa(max(128, 4096/runtime.NumCPU()))
}

// notFound tells whether the kernel has no such file, or no such thing.
func notFound(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.EINVAL)
}
