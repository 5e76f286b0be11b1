//go:build linux

package ftrace

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	// maxInstances limits trivet's instances per machine. Each has per-CPU buffers
	// and adds to the cost of every event.
	maxInstances = 4
	// instancePrefix identifies trivet's instances for cleanup after a crash.
	instancePrefix = "trivet-trace-"
)

// A Recording is the exclusive use of a tracefs instance, private or top-level. It is
// not safe for concurrent use.
type Recording struct {
	dir      string
	instance bool
	lock     *os.File
	muted    bool // setUp called muteFunctions
	// threads is nil unless the trace is restricted, by the lists in pidFiles.
	threads  Threads
	pidFiles []string
	// release restores or removes the instance. It is called with the lock held.
	release func() error
}

// Close stops tracing, restores the kernel's state and releases the instance. It must
// be called once.
func (r *Recording) Close() error {
	defer unlock(r.lock)
	if r.threads != nil {
		defer r.threads.Close()
	}
	return r.release()
}

// newInstance creates a private instance for one trace.
func newInstance(root string) (*Recording, error) {
	for i := range maxInstances {
		dir := filepath.Join(root, "instances", instancePrefix+strconv.Itoa(i))
		lock, err := claimInstance(dir)
		if err != nil {
			return nil, fmt.Errorf("create tracing instance: %w", err)
		}
		if lock != nil {
			return &Recording{dir: dir, instance: true, lock: lock, release: func() error { return removeInstance(dir) }}, nil
		}
	}
	return nil, errTooManyTraces
}

var errTooManyTraces = errs.Errorf(codes.FailedPrecondition, "%d traces are already in progress on this machine", maxInstances).
	WithHint("wait for one of them to finish")

// claimInstance creates and locks dir. It returns nil if another trace owns it.
func claimInstance(dir string) (*os.File, error) {
	// Retry, because a concurrent Sweep may remove the directory before it is locked.
	for range 10 {
		err := os.Mkdir(dir, 0o700)
		if errors.Is(err, fs.ErrExist) {
			if swept, _ := sweepInstance(dir); !swept {
				return nil, nil // in use or not removable
			}
			continue
		}
		if err != nil {
			return nil, err
		}
		if lock, err := lockDir(dir); err != nil || lock != nil {
			return lock, err
		}
	}
	return nil, nil
}

// sweepInstance removes the instance if it is unlocked and reports whether it did.
func sweepInstance(dir string) (bool, error) {
	lock, err := lockDir(dir)
	if lock == nil {
		return false, err
	}
	defer unlock(lock)
	if err := removeInstance(dir); err != nil {
		return false, err
	}
	return true, nil
}

// removeInstance deletes an instance with its filters, events and buffers.
func removeInstance(dir string) error {
	if err := unix.Rmdir(dir); err != nil {
		// Another process has one of its files open. At least disable tracing.
		return errors.Join(
			fmt.Errorf("remove tracing instance %s: %w", dir, err),
			writeSetting(dir, "tracing_on", "0"),
			writeSetting(dir, "current_tracer", tracerNop),
		)
	}
	return nil
}

// lockDir locks dir until the returned file is closed. It returns nil if dir is
// missing or already locked. The lock applies to every mount of tracefs. Unlike
// fsutil.TryLock, it never creates dir and detects concurrent removal.
func lockDir(dir string) (*os.File, error) {
	f, err := os.Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err == nil {
		// The directory may have been removed and recreated since it was opened.
		var locked, current os.FileInfo
		if locked, err = f.Stat(); err == nil {
			if current, err = os.Stat(dir); err == nil && os.SameFile(locked, current) {
				return f, nil
			}
		}
	}
	f.Close()
	if err == nil || errors.Is(err, unix.EWOULDBLOCK) || errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return nil, fmt.Errorf("lock %s: %w", dir, err)
}

// unlock releases the lock explicitly. Closing is not enough, because a child
// process between fork and exec shares the descriptor.
func unlock(f *os.File) {
	_ = unix.Flock(int(f.Fd()), unix.LOCK_UN)
	f.Close()
}

// writeSetting replaces the content of a tracefs file with one line per value.
func writeSetting(dir, file string, values ...string) error {
	// No O_CREATE, so that an unsupported setting yields fs.ErrNotExist.
	f, err := os.OpenFile(filepath.Join(dir, file), os.O_WRONLY|os.O_TRUNC, 0)
	if err != nil {
		return err
	}
	for _, v := range values {
		// Write values separately to identify the one that the kernel rejects.
		if _, err := f.WriteString(v + "\n"); err != nil {
			f.Close()
			return &valueError{value: v, err: err}
		}
	}
	return f.Close()
}

// valueError indicates that the kernel rejected a value.
type valueError struct {
	value string
	err   error
}

func (e *valueError) Error() string { return fmt.Sprintf("%s: %v", e.value, e.err) }
func (e *valueError) Unwrap() error { return e.err }

func readSetting(dir, file string) (string, error) {
	raw, err := os.ReadFile(filepath.Join(dir, file))
	return strings.TrimSpace(string(raw)), err
}

// fileHasPrefix reports whether a file starts with text, without reading all of it.
func fileHasPrefix(dir, file, text string) (bool, error) {
	f, err := os.Open(filepath.Join(dir, file))
	if err != nil {
		return false, err
	}
	defer f.Close()
	head := make([]byte, len(text))
	n, err := io.ReadFull(f, head)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = nil
	}
	return string(head[:n]) == text, err
}

func fileExists(dir, file string) bool {
	_, err := os.Stat(filepath.Join(dir, file))
	return err == nil
}
