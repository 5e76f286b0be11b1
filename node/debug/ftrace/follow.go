package ftrace

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/actor"
	"trivet/internal/callgraph"
)

// readSize is what is read at once, at most; the kernel gives a page or two.
const readSize = 16 << 10

// follow lets the trace run and reads it until something ends it.
func (s *space) follow(ctx context.Context, r Request, emit func(string) error) (stats Stats, err error) {
	pipe, err := os.Open(filepath.Join(s.dir, "trace_pipe"))
	if err != nil {
		return stats, noTracefs("read the trace: %w", err)
	}
	defer pipe.Close()
	defer s.leaveOut()()
	if err := set(s.dir, "tracing_on", "1"); err != nil {
		return stats, noTracefs("start the trace: %w", err)
	}
	if s.held {
		if err := set(s.dir, heldProcesses); err != nil {
			return stats, noTracefs("start the trace: %w", err)
		}
	}
	timed := ctx
	if r.For > 0 {
		var cancel context.CancelFunc
		timed, cancel = context.WithTimeout(ctx, r.For)
		defer cancel()
	}
	// The kernel stops in time also when emit is slow.
	stopped := make(chan error, 1)
	stop := context.AfterFunc(timed, func() {
		panicked := actor.Catch(s.pause)
		_ = pipe.SetReadDeadline(time.Unix(1, 0))
		stopped <- panicked
	})
	defer func() {
		if stop() {
			return
		}
		if panicked := <-stopped; panicked != nil {
			panic(panicked)
		}
	}()

	lines := bufio.NewReaderSize(&rest{pipe: pipe}, readSize)
	for r.MaxLines <= 0 || stats.Lines < r.MaxLines {
		line, err := lines.ReadString('\n')
		if ctx.Err() != nil {
			return stats, ctx.Err()
		}
		if line = strings.TrimSuffix(line, "\n"); line != "" || err == nil {
			stats.Lost += callgraph.LostEvents(line)
			if err := emit(line); err != nil {
				return stats, err
			}
			stats.Lines++
		}
		if errors.Is(err, io.EOF) {
			return stats, nil
		}
		if err != nil {
			return stats, noTracefs("read the trace: %w", err)
		}
	}
	return stats, nil
}

// pause stops the kernel from recording events. It ignores errors because close
// repeats these steps and reports them.
func (s *space) pause() {
	if s.held {
		_ = hold(s.dir)
	}
	_ = set(s.dir, "tracing_on", "0")
}

// leaveOut keeps the calling goroutine's thread out of the trace. Whoever traces
// what reading a trace does would get ever more of it. The goroutine stays on the
// thread until it calls the function that is returned.
func (s *space) leaveOut() (undo func()) {
	// The kernel counts threads from outside of all containers.
	if ns, err := os.Readlink("/proc/self/ns/pid"); err != nil || ns != "pid:[4026531836]" {
		return func() {}
	}
	runtime.LockOSThread()
	thread := strconv.Itoa(unix.Gettid())
	for _, list := range leftOut {
		// Kernels before 5.7 do not have it, and trace a little more.
		_ = set(s.dir, list, thread)
	}
	return runtime.UnlockOSThread
}

// leftOut are the lists of threads that are not traced.
var leftOut = []string{"set_ftrace_notrace_pid", "set_event_notrace_pid"}

// rest reads a trace pipe, and after its deadline what is left in the kernel's
// buffer, without waiting for more.
type rest struct {
	pipe   *os.File
	ending bool
}

func (r *rest) Read(b []byte) (int, error) {
	if !r.ending {
		n, err := r.pipe.Read(b)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
		r.ending = true
		if err := r.pipe.SetReadDeadline(time.Time{}); err != nil {
			return 0, err
		}
	}
	raw, err := r.pipe.SyscallConn()
	if err != nil {
		return 0, err
	}
	var n int
	var readErr error
	if err := raw.Read(func(fd uintptr) bool {
		n, readErr = unix.Read(int(fd), b)
		return true
	}); err != nil {
		return 0, err
	}
	if errors.Is(readErr, unix.EAGAIN) || readErr == nil && n == 0 {
		return 0, io.EOF
	}
	if readErr != nil {
		return 0, fmt.Errorf("read what is left: %w", readErr)
	}
	return n, nil
}
