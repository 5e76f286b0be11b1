//go:build linux

// Package logtest blocks the output of a process, as a stalled log collector or a paused terminal does.
package logtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"trivet/dev/launch"
	"trivet/internal/timing/retry"
)

const pollInterval = 10 * time.Millisecond

// A Log reads the standard output and standard error of a process from pipes, except while it is blocked.
// It is safe for concurrent use.
type Log struct {
	process *launch.Process
	latest  atomic.Pointer[block]
}

// A block is one period in which nobody reads.
type block struct {
	ended   <-chan struct{}
	readers atomic.Int32 // that have stopped
}

// Attach returns the Log of p, which takes effect at the next start of p. The output must be text.
func Attach(p *launch.Process) *Log {
	l := &Log{process: p}
	p.WrapOutput = func(w io.Writer) io.Writer { return &reader{l, w} } // equal writers would share a pipe
	return l
}

// Block stops reading and fills both pipes, so that the next write of the process blocks. Reading goes on
// when unblock is called, ctx is done or the process has exited. Nothing that it has written is lost.
func (l *Log) Block(ctx context.Context) (unblock func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	b, pid := &block{ended: ctx.Done()}, l.process.PID()
	l.latest.Store(b)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer cancel()
		// Process.Done cannot tell of the exit, because it waits for the readers.
		for ctx.Err() == nil && syscall.Kill(pid, 0) == nil {
			time.Sleep(pollInterval)
		}
	})
	unblock = func() {
		cancel()
		watcher.Wait()
	}
	// Each reader makes room once more before it stops.
	for stopped := false; !stopped; {
		stopped = b.readers.Load() == 2
		if err := errors.Join(fill(pid, syscall.Stdout), fill(pid, syscall.Stderr), retry.Sleep(ctx, pollInterval)); err != nil {
			unblock()
			return nil, fmt.Errorf("block the log of %s: %w", l.process.Name, err)
		}
	}
	return unblock, nil
}

// fill writes zeros to a pipe of a process until it takes no further byte.
func fill(pid, fd int) error {
	path := fmt.Sprintf("/proc/%d/fd/%d", pid, fd)
	if info, err := os.Stat(path); err != nil || info.Mode().Type() != os.ModeNamedPipe {
		return errors.Join(fmt.Errorf("%s is not a pipe", path), err)
	}
	// Opening the pipe anew leaves the process's own descriptor in blocking mode.
	pipe, err := syscall.Open(path, syscall.O_WRONLY|syscall.O_NONBLOCK|syscall.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer syscall.Close(pipe)
	for zeros := make([]byte, os.Getpagesize()); len(zeros) > 0; {
		if _, err := syscall.Write(pipe, zeros); errors.Is(err, syscall.EAGAIN) {
			zeros = zeros[:len(zeros)/2]
		} else if err != nil {
			return err
		}
	}
	return nil
}

// A reader passes on what comes out of one pipe, without the zeros of fill.
type reader struct {
	log *Log
	out io.Writer
}

func (r *reader) Write(p []byte) (int, error) {
	if b := r.log.latest.Load(); b != nil {
		b.readers.Add(1)
		<-b.ended
	}
	_, err := r.out.Write(bytes.ReplaceAll(p, []byte{0}, nil))
	return len(p), err
}
