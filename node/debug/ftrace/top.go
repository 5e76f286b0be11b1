//go:build linux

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
	"trivet/internal/sys/fsutil"
)

// printkEvent is no sign of a trace: the kernel enables it for good when any eBPF
// program that calls bpf_trace_printk is loaded.
const printkEvent = "bpf_trace:bpf_trace_printk"

// ownerRecord is stored in Config.Record while a trace uses the top-level instance.
// It serves conflict errors and crash recovery.
type ownerRecord struct {
	Owner  string    `json:"owner,omitempty"`
	PID    int       `json:"pid"`
	Tracer string    `json:"tracer"`
	Since  time.Time `json:"since"`
	// Boot is the boot ID at the time of writing.
	Boot string `json:"boot"`
	// Restore holds the original values of savedSettings.
	Restore map[string]string `json:"restore,omitempty"`
}

// savedSettings are restored when the top-level instance is released.
var savedSettings = []string{"set_event", "tracing_on", "buffer_percent", eventForkOption, functionForkOption}

// acquireTop locks the top-level instance for one trace.
func acquireTop(root, record, owner, tracer string) (rec *Recording, err error) {
	lock, err := lockDir(root)
	if err != nil {
		return nil, fmt.Errorf("acquire kernel tracer: %w", err)
	}
	if lock == nil {
		return nil, inUseError(readOwner(record))
	}
	defer func() {
		if rec == nil {
			unlock(lock)
		}
	}()
	if err := prepareTop(root, record, owner, tracer); err != nil {
		return nil, err
	}
	return &Recording{dir: root, lock: lock, release: func() error { return releaseTop(root, record) }}, nil
}

// prepareTop verifies that the top-level instance is idle and records its new
// owner.
func prepareTop(root, record, owner, tracer string) error {
	if _, err := sweepTop(root, record); err != nil {
		return err
	}
	for _, file := range []struct{ name, idle string }{{"current_tracer", tracerNop}, {"set_event", ""}} {
		value, err := readSetting(root, file.name)
		if err != nil {
			return tracefsError("read kernel tracer state: %w", err)
		}
		if value != file.idle && value != printkEvent {
			return busyError("a trace is already in progress outside trivet: %s is %.60q", file.name, value).
				WithHint("stop that trace or, if it is abandoned, write %q to %s", file.idle, filepath.Join(root, file.name))
		}
	}
	h := ownerRecord{Owner: owner, PID: os.Getpid(), Tracer: tracer, Since: time.Now(), Boot: bootID(), Restore: make(map[string]string)}
	for _, file := range savedSettings {
		if value, err := readSetting(root, file); err == nil {
			h.Restore[file] = value
		}
	}
	if err := writeOwner(record, h); err != nil {
		return fmt.Errorf("record trace owner: %w", err)
	}
	// Keep printkEvent out of the trace.
	return writeSetting(root, "set_event")
}

// sweepTop resets the top-level instance if a dead trivet process left it in use,
// and reports whether it did. The caller must hold the lock.
func sweepTop(root, record string) (bool, error) {
	h := readOwner(record)
	if h == nil {
		return false, nil
	}
	value, err := readSetting(root, "current_tracer")
	if err != nil {
		return false, tracefsError("read kernel tracer state: %w", err)
	}
	foreignTracer := value != tracerNop && value != h.Tracer
	if h.Boot != bootID() || foreignTracer {
		// The record is stale, and another program may be tracing.
		return false, removeOwner(record)
	}
	return true, releaseTop(root, record)
}

// releaseTop restores the top-level instance to its idle state.
func releaseTop(root, record string) error {
	var failures []error
	// A setting that cannot be opened was never changed.
	optional := func(err error) {
		if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fs.ErrPermission) {
			failures = append(failures, err)
		}
	}
	optional(muteFunctions(root))
	failures = append(failures, writeSetting(root, "tracing_on", "0"), writeSetting(root, "current_tracer", tracerNop))
	lists := []string{"set_event", "set_ftrace_filter", "set_graph_function", pidFilterFile, eventPIDFile, "trace"}
	for _, list := range append(lists, notracePIDFiles...) {
		optional(writeSetting(root, list))
	}
	if h := readOwner(record); h != nil {
		for _, file := range savedSettings {
			if value, ok := h.Restore[file]; ok {
				failures = append(failures, writeSetting(root, file, value))
			}
		}
	}
	if err := errors.Join(failures...); err != nil {
		// Keep the record so that the next sweep retries.
		return fmt.Errorf("reset kernel tracer: %w", err)
	}
	return removeOwner(record)
}

// inUseError describes the trace that holds the top-level instance; h may be nil.
func inUseError(h *ownerRecord) error {
	if h == nil {
		return busyError("a trace is already in progress").WithHint("wait for it to finish")
	}
	age := time.Since(h.Since).Round(time.Second)
	owner := cmp.Or(h.Owner, "another user")
	return busyError("a trace is already in progress: %s has been using the tracer %s for %s (process %d)", owner, h.Tracer, age, h.PID).
		WithHint("wait for it to finish, or use the function or events tracer, which can run concurrently").
		WithMeta("owner", owner).WithMeta("tracer", h.Tracer).WithMeta("since", h.Since.UTC().Format(time.RFC3339))
}

func busyError(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.FailedPrecondition, format, args...)
}

func tracefsError(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.Unavailable, format, args...).
		WithHint("tracing needs root, and a kernel with tracefs that is not locked down")
}

// readOwner returns nil if the record is missing or invalid.
func readOwner(record string) *ownerRecord {
	raw, err := os.ReadFile(record)
	h := new(ownerRecord)
	if err != nil || json.Unmarshal(raw, h) != nil {
		return nil
	}
	return h
}

// writeOwner replaces the record atomically, because readers take no lock.
func writeOwner(record string, h ownerRecord) error {
	raw, err := json.Marshal(h)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(record), 0o700); err != nil {
		return err
	}
	return fsutil.WriteFile(record, raw, 0o600)
}

func removeOwner(record string) error {
	if err := os.Remove(record); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// bootID returns an ID that is unique to the current boot.
func bootID() string {
	id, _ := readSetting("/proc/sys/kernel/random", "boot_id")
	return id
}
