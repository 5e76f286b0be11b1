package ftrace

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/fsutil"
)

// holding says who uses the top instance. It lies in Config.Record while a
// trace runs there: for those who find it taken, and for the next process if
// this one is killed.
type holding struct {
	Who    string    `json:"who,omitempty"`
	PID    int       `json:"pid"`
	Tracer string    `json:"tracer"`
	Since  time.Time `json:"since"`
	// Boot is the boot of the machine that it is true for.
	Boot string `json:"boot"`
	// Restore has the content of files that the trace changes.
	Restore map[string]string `json:"restore,omitempty"`
}

// restored are the settings of the top instance that outlive a trace.
var restored = []string{"tracing_on", "buffer_percent"}

// takeTop takes the machine's top instance for one trace.
func takeTop(root, record, who, tracer string) (s *space, err error) {
	lock, err := lockDir(root)
	if err != nil {
		return nil, fmt.Errorf("take the kernel's tracer: %w", err)
	}
	if lock == nil {
		return nil, taken(readHolding(record))
	}
	defer func() {
		if s == nil {
			unlock(lock)
		}
	}()
	if err := prepareTop(root, record, who, tracer); err != nil {
		return nil, err
	}
	return &space{dir: root, lock: lock, release: func() error { return releaseTop(root, record) }}, nil
}

// prepareTop makes sure that the top instance is idle and writes down who has
// it from now on.
func prepareTop(root, record, who, tracer string) error {
	if _, err := sweepTop(root, record); err != nil {
		return err
	}
	for _, file := range []struct{ name, idle string }{{"current_tracer", tracerNop}, {"set_event", ""}} {
		now, err := get(root, file.name)
		if err != nil {
			return noTracefs("read the kernel's tracer: %w", err)
		}
		if now != file.idle {
			return busy("a trace is already in progress, of a program that is not trivet: %s is %.60q", file.name, now).
				WithHint("end it, or write %q to %s when nobody needs it any more", file.idle, filepath.Join(root, file.name))
		}
	}
	h := holding{Who: who, PID: os.Getpid(), Tracer: tracer, Since: time.Now(), Boot: bootID(), Restore: make(map[string]string)}
	for _, file := range restored {
		if value, err := get(root, file); err == nil {
			h.Restore[file] = value
		}
	}
	if err := writeHolding(record, h); err != nil {
		return fmt.Errorf("note who traces: %w", err)
	}
	return nil
}

// sweepTop stops what a killed process of ours left running in the top
// instance, and tells whether there was anything. The caller has the lock.
func sweepTop(root, record string) (bool, error) {
	h := readHolding(record)
	if h == nil {
		return false, nil
	}
	now, err := get(root, "current_tracer")
	if err != nil {
		return false, noTracefs("read the kernel's tracer: %w", err)
	}
	if h.Boot != bootID() || now != tracerNop && now != h.Tracer {
		// Somebody else's since then.
		return false, removeHolding(record)
	}
	return true, releaseTop(root, record)
}

// releaseTop leaves the top instance as it was found: idle, without filters.
func releaseTop(root, record string) error {
	var problems []error
	// What the kernel does not let us open has not been changed either.
	optional := func(err error) {
		if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fs.ErrPermission) {
			problems = append(problems, err)
		}
	}
	optional(hold(root))
	problems = append(problems, set(root, "tracing_on", "0"), set(root, "current_tracer", tracerNop))
	for _, list := range append([]string{"set_event", "set_ftrace_filter", "set_graph_function", heldProcesses, "trace"}, leftOut...) {
		optional(set(root, list))
	}
	if h := readHolding(record); h != nil {
		for _, file := range restored {
			if value, ok := h.Restore[file]; ok {
				problems = append(problems, set(root, file, value))
			}
		}
	}
	if err := errors.Join(problems...); err != nil {
		// The record stays, so that the next one tries again.
		return fmt.Errorf("leave the kernel's tracer idle: %w", err)
	}
	return removeHolding(record)
}

// taken is the answer for those who come second.
func taken(h *holding) error {
	if h == nil {
		return busy("a trace is already in progress").WithHint("wait until it ends")
	}
	age := time.Since(h.Since).Round(time.Second)
	who := cmp.Or(h.Who, "somebody")
	return busy("a trace is already in progress: %s has been using the tracer %s for %s (process %d)", who, h.Tracer, age, h.PID).
		WithHint("wait until it ends; the tracers function and events can run beside it").
		WithMeta("holder", who).WithMeta("tracer", h.Tracer).WithMeta("since", h.Since.UTC().Format(time.RFC3339))
}

func busy(format string, args ...any) *errs.Error {
	return errs.New(codes.FailedPrecondition, "TRACE_IN_PROGRESS", format, args...)
}

func noTracefs(format string, args ...any) *errs.Error {
	return errs.New(codes.Unavailable, "TRACEFS_UNAVAILABLE", format, args...).
		WithHint("tracing needs root, and a kernel with tracefs that is not locked down")
}

// readHolding returns nil when nobody has written anything that makes sense.
func readHolding(record string) *holding {
	raw, err := os.ReadFile(record)
	h := new(holding)
	if err != nil || json.Unmarshal(raw, h) != nil {
		return nil
	}
	return h
}

// writeHolding replaces the file at once, since others read it without a lock.
func writeHolding(record string, h holding) error {
	raw, err := json.Marshal(h)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(record), 0o700); err != nil {
		return err
	}
	return fsutil.WriteFile(record, raw, 0o600)
}

func removeHolding(record string) error {
	if err := os.Remove(record); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// bootID changes with each boot of the machine.
func bootID() string {
	id, _ := get("/proc/sys/kernel/random", "boot_id")
	return id
}
