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
	// maxInstances is how many instances of ours a machine has at most. Each
	// has buffers for every processor, and events cost more with each reader.
	maxInstances = 4
	// instancePrefix is how instances of ours begin, to be found after a crash.
	instancePrefix = "trivet-trace-"
)

const reasonLimit = "LIMIT_TRACES"

// space is a directory of tracefs to trace in, an instance or the top one. It
// is ours as long as lock is open.
type space struct {
	dir      string
	instance bool
	lock     *os.File
	held     bool // until follow lets it go; see hold
	// release puts the directory back to where it was, before the lock goes.
	release func() error
}

// close ends whatever traces in the space.
func (s *space) close() error {
	defer unlock(s.lock)
	return s.release()
}

// newInstance makes an instance for one trace.
func newInstance(root string) (*space, error) {
	for i := range maxInstances {
		dir := filepath.Join(root, "instances", instancePrefix+strconv.Itoa(i))
		lock, err := claim(dir)
		if err != nil {
			return nil, fmt.Errorf("make a tracing instance: %w", err)
		}
		if lock != nil {
			return &space{dir: dir, instance: true, lock: lock, release: func() error { return removeInstance(dir) }}, nil
		}
	}
	return nil, errs.New(codes.FailedPrecondition, reasonLimit, "%d traces are already in progress on this machine", maxInstances).
		WithHint("wait for one of them to end")
}

// claim makes the directory and locks it. It returns nil when the directory
// belongs to another trace.
func claim(dir string) (*os.File, error) {
	// Between making and locking, whoever sweeps may take it for abandoned.
	for range 10 {
		err := os.Mkdir(dir, 0o700)
		if errors.Is(err, fs.ErrExist) {
			if swept, _ := sweepInstance(dir); !swept {
				return nil, nil // one that cannot be removed is not free either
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

// sweepInstance removes an instance that no living process owns, and tells
// whether it did.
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

// removeInstance ends an instance. Its filters, events and buffers go with it.
func removeInstance(dir string) error {
	if err := unix.Rmdir(dir); err != nil {
		// Somebody reads one of its files. It must at least cost nothing.
		return errors.Join(fmt.Errorf("remove the tracing instance %s: %w", dir, err), set(dir, "tracing_on", "0"), set(dir, "current_tracer", tracerNop))
	}
	return nil
}

// lockDir locks a directory for as long as the file that it returns is open, at
// most as long as this process lives. It returns nil when somebody else has it,
// or when it is gone. Locks on tracefs hold for the whole machine, whatever is
// mounted where.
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
		// What was locked may have been removed meanwhile, and made anew.
		var mine, there os.FileInfo
		if mine, err = f.Stat(); err == nil {
			if there, err = os.Stat(dir); err == nil && os.SameFile(mine, there) {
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

// unlock gives a lock back at once. Closing alone would leave it to a process
// that is being started just now, until that has closed its copy.
func unlock(f *os.File) {
	_ = unix.Flock(int(f.Fd()), unix.LOCK_UN)
	f.Close()
}

// set writes values, each followed by a new line. What a list had before is
// gone, also without any value.
func set(dir, file string, values ...string) error {
	// No O_CREATE: a file that the kernel lacks is an error that says so.
	f, err := os.OpenFile(filepath.Join(dir, file), os.O_WRONLY|os.O_TRUNC, 0)
	if err != nil {
		return err
	}
	for _, v := range values {
		// One by one, so that the kernel's refusal is of one.
		if _, err := f.WriteString(v + "\n"); err != nil {
			f.Close()
			return &valueError{value: v, err: err}
		}
	}
	return f.Close()
}

// valueError is the kernel's refusal of a value.
type valueError struct {
	value string
	err   error
}

func (e *valueError) Error() string { return fmt.Sprintf("%s: %v", e.value, e.err) }
func (e *valueError) Unwrap() error { return e.err }

func get(dir, file string) (string, error) {
	raw, err := os.ReadFile(filepath.Join(dir, file))
	return strings.TrimSpace(string(raw)), err
}

// begins tells whether a file, which may be long, begins with the text.
func begins(dir, file, text string) (bool, error) {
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

func has(dir, file string) bool {
	_, err := os.Stat(filepath.Join(dir, file))
	return err == nil
}
