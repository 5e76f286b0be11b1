//go:build linux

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
)

// readSize is the read buffer size. The kernel returns a page or two per read.
const readSize = 16 << 10

// Stream enables tracing and calls emit on the calling goroutine for each line,
// without the newline, until ctx is done, emit fails or a limit is reached. The
// returned Stats are valid even on error. While emit blocks, the kernel keeps tracing
// and may lose events. Stream may be called once.
func (s *Session) Stream(ctx context.Context, emit func(line string) error) (stats Stats, err error) {
	r := s.request
	pipe, err := os.Open(filepath.Join(s.dir, "trace_pipe"))
	if err != nil {
		return stats, tracefsError("read trace: %w", err)
	}
	defer pipe.Close()
	defer s.excludeThread()()
	if err := writeSetting(s.dir, "tracing_on", "1"); err != nil {
		return stats, tracefsError("start trace: %w", err)
	}
	if s.muted {
		if err := writeSetting(s.dir, pidFilterFile); err != nil {
			return stats, tracefsError("start trace: %w", err)
		}
	}
	timed := ctx
	if r.Duration > 0 {
		var cancel context.CancelFunc
		timed, cancel = context.WithTimeout(ctx, r.Duration)
		defer cancel()
	}
	// Stop the kernel on time even if emit is blocked.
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

	lines := bufio.NewReaderSize(&drainingReader{pipe: pipe}, readSize)
	for r.MaxLines <= 0 || stats.Lines < r.MaxLines {
		line, err := lines.ReadString('\n')
		if ctx.Err() != nil {
			return stats, ctx.Err()
		}
		line = strings.TrimSuffix(line, "\n")
		// A blank line is output, but the empty remainder before an error is not.
		if line != "" || err == nil {
			stats.Lost += lostEvents(line)
			if err := emit(line); err != nil {
				return stats, err
			}
			stats.Lines++
		}
		if errors.Is(err, io.EOF) {
			return stats, nil
		}
		if err != nil {
			return stats, tracefsError("read trace: %w", err)
		}
	}
	return stats, nil
}

// pause stops the kernel from recording events. It ignores errors because close
// repeats these steps and reports them.
func (s *Session) pause() {
	if s.muted {
		_ = muteFunctions(s.dir)
	}
	_ = writeSetting(s.dir, "tracing_on", "0")
}

// excludeThread excludes the current thread from the trace, so that reading events
// does not generate more. It locks the goroutine to the thread until undo is
// called.
func (s *Session) excludeThread() (undo func()) {
	// The filter takes thread IDs from the initial PID namespace.
	if ns, err := os.Readlink("/proc/self/ns/pid"); err != nil || ns != "pid:[4026531836]" {
		return func() {}
	}
	runtime.LockOSThread()
	thread := strconv.Itoa(unix.Gettid())
	for _, list := range notracePIDFiles {
		// Best effort: kernels before 5.7 lack these files.
		_ = writeSetting(s.dir, list, thread)
	}
	return runtime.UnlockOSThread
}

// notracePIDFiles list the threads excluded from tracing.
var notracePIDFiles = []string{"set_ftrace_notrace_pid", "set_event_notrace_pid"}

// drainingReader reads a trace pipe. After the read deadline, it returns the
// buffered events and then io.EOF.
type drainingReader struct {
	pipe     *os.File
	draining bool
}

func (r *drainingReader) Read(b []byte) (int, error) {
	if !r.draining {
		n, err := r.pipe.Read(b)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
		r.draining = true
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
	// Read once, bypassing the poller: the kernel is paused and no more will come.
	err = raw.Read(func(fd uintptr) bool {
		n, readErr = unix.Read(int(fd), b)
		return true
	})
	if err != nil {
		return 0, err
	}
	empty := errors.Is(readErr, unix.EAGAIN) || (readErr == nil && n == 0)
	if empty {
		return 0, io.EOF
	}
	if readErr != nil {
		return 0, fmt.Errorf("drain trace buffer: %w", readErr)
	}
	return n, nil
}

// lostEvents parses the kernel's buffer overflow notice, "CPU:3 [LOST 17 EVENTS]".
// It returns 1 for a notice without a count and 0 for any other line.
func lostEvents(line string) int {
	cpu, rest, ok := strings.Cut(line, " [LOST ")
	if !ok || !strings.HasPrefix(cpu, "CPU:") {
		return 0
	}
	number, _, _ := strings.Cut(rest, " ")
	if n, err := strconv.Atoi(number); err == nil && n > 0 {
		return n
	}
	if rest == "EVENTS]" {
		return 1
	}
	return 0
}
