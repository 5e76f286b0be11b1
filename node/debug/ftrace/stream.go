//go:build linux

package ftrace

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/panics"
)

// readSize is the read buffer size. The kernel returns a page or two per read.
const readSize = 16 << 10

// Stream enables tracing and calls emit on the calling goroutine for each line,
// without the newline, until ctx is done or emit fails. While emit blocks, the kernel
// keeps tracing and may lose events. Stream may be called once.
func (r *Recording) Stream(ctx context.Context, emit func(line string) error) error {
	pipe, err := os.Open(filepath.Join(r.dir, "trace_pipe"))
	if err != nil {
		return tracefsError("read trace: %w", err)
	}
	defer pipe.Close()
	defer r.excludeThread()()
	if err := writeSetting(r.dir, "tracing_on", "1"); err != nil {
		return tracefsError("start trace: %w", err)
	}
	if err := r.unmute(); err != nil {
		return err
	}
	// The follower must end before pause, or it would undo the muting.
	follower, following := panics.WithContext(ctx)
	defer follower.Stop()
	followed := make(chan struct{})
	follower.Go(func() {
		defer close(followed)
		r.followThreads(following)
	})
	// Stop the kernel on time even if emit is blocked.
	stopped := make(chan error, 1)
	stop := context.AfterFunc(ctx, func() {
		<-followed
		panicked := panics.Catch(r.pause)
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

	for lines := bufio.NewReaderSize(pipe, readSize); ; {
		line, err := lines.ReadString('\n')
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return tracefsError("read trace: %w", err)
		}
		if err := emit(strings.TrimSuffix(line, "\n")); err != nil {
			return err
		}
	}
}

// unmute undoes muteFunctions, if setUp called it.
func (r *Recording) unmute() error {
	switch {
	case !r.muted:
		return nil
	case r.threads != nil:
		return r.addThreads()
	}
	if err := writeSetting(r.dir, pidFilterFile); err != nil {
		return tracefsError("start trace: %w", err)
	}
	return nil
}

// pause turns tracing off. It ignores errors because Close
// repeats these steps and reports them.
func (r *Recording) pause() {
	if r.muted {
		_ = muteFunctions(r.dir)
	}
	_ = writeSetting(r.dir, "tracing_on", "0")
}

// excludeThread excludes the current thread from the trace, so that reading events
// does not generate more. It locks the goroutine to the thread until undo is
// called.
func (r *Recording) excludeThread() (undo func()) {
	// The filter takes thread IDs from the initial PID namespace.
	if ns, err := os.Readlink("/proc/self/ns/pid"); err != nil || ns != "pid:[4026531836]" {
		return func() {}
	}
	runtime.LockOSThread()
	thread := strconv.Itoa(unix.Gettid())
	for _, list := range notracePIDFiles {
		// Best effort: kernels before 5.7 lack these files.
		_ = writeSetting(r.dir, list, thread)
	}
	return runtime.UnlockOSThread
}

// notracePIDFiles list the threads excluded from tracing.
var notracePIDFiles = []string{"set_ftrace_notrace_pid", "set_event_notrace_pid"}
