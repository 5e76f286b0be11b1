//go:build linux

package logtree

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

// pipeSize is the requested pipe capacity in bytes, enough for a few thousand
// records. Unprivileged processes may get less.
const pipeSize = 1 << 20

const (
	// queuedRecords bounds the records that wait for the pipe.
	queuedRecords = 1024
	// flushTimeout is how long they may delay the exit of the process.
	flushTimeout = 500 * time.Millisecond
)

// openFIFO opens the FIFO at path, creating it if necessary. O_RDWR avoids blocking
// and EPIPE when the other end is absent.
func openFIFO(path string) (*os.File, error) {
	// Mkfifo waits for a stalled disk even if the FIFO exists.
	if _, err := os.Lstat(path); err != nil {
		if err := unix.Mkfifo(path, 0o600); err != nil && !errors.Is(err, unix.EEXIST) {
			return nil, fmt.Errorf("create FIFO %s: %w", path, err)
		}
	}
	f, err := os.OpenFile(path, os.O_RDWR|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("open log pipe: %w", err)
	}
	st, err := f.Stat()
	if err == nil && st.Mode()&fs.ModeNamedPipe == 0 {
		err = fmt.Errorf("%s is not a FIFO; remove it", path)
	}
	if err == nil {
		err = sockutil.WithFD(f, func(fd int) error {
			_, _ = unix.FcntlInt(uintptr(fd), unix.F_SETPIPE_SZ, pipeSize) // best effort
			return nil
		})
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// NodeWriter writes records to a FIFO. It is safe for concurrent use.
type NodeWriter struct {
	f        *os.File
	overflow atomic.Uint64 // drops of the queue that are not yet in missed

	mu     sync.Mutex
	missed uint64 // guarded by mu; drops not yet reported
}

// OpenNodeLog returns a NodeWriter for the FIFO at path, creating it if necessary.
func OpenNodeLog(path string) (*NodeWriter, error) {
	f, err := openFIFO(path)
	if err != nil {
		return nil, err
	}
	return &NodeWriter{f: f}, nil
}

// StartQueue returns a function that is like Write, but never waits for the disk, on which each write
// updates the FIFO's modification time. stop writes the remaining records and closes w.
func (w *NodeWriter) StartQueue() (write func(NodeRecord), stop func()) {
	queue, stopping, done := make(chan NodeRecord, queuedRecords), make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		w.writeAll(queue, stopping)
	}()
	write = func(r NodeRecord) {
		select {
		case queue <- r:
		default:
			w.overflow.Add(1)
		}
	}
	return write, sync.OnceFunc(func() {
		close(stopping)
		select {
		case <-done:
		case <-time.After(flushTimeout):
		}
	})
}

func (w *NodeWriter) writeAll(queue <-chan NodeRecord, stopping <-chan struct{}) {
	defer w.Close()
	for {
		select {
		case r := <-queue:
			w.Write(r)
		case <-stopping:
			for range len(queue) {
				w.Write(<-queue)
			}
			return
		}
	}
}

// Write writes r, or drops and counts it if the pipe is full.
func (w *NodeWriter) Write(r NodeRecord) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.missed += w.overflow.Swap(0)
	if w.missed > 0 {
		if !w.tryWrite(NodeRecord{Time: time.Now().UnixNano(), Missed: w.missed}.encode()[0]) {
			w.missed++
			return
		}
		w.missed = 0
	}
	lines := r.encode()
	if len(lines) == 0 {
		w.missed++
	}
	for _, line := range lines {
		if !w.tryWrite(line) {
			w.missed++
			return
		}
	}
}

// tryWrite writes line atomically without blocking and reports whether it
// succeeded.
func (w *NodeWriter) tryWrite(line []byte) bool {
	return sockutil.WithFD(w.f, func(fd int) error {
		_, err := unix.Write(fd, line)
		return err
	}) == nil
}

// CatchCrash makes the runtime copy crash output to the pipe.
func (w *NodeWriter) CatchCrash() error {
	err := debug.SetCrashOutput(w.f, debug.CrashOptions{})
	// SetCrashOutput made the descriptor blocking. A crash must not hang on a full
	// pipe.
	err = errors.Join(err, sockutil.WithFD(w.f, func(fd int) error { return unix.SetNonblock(fd, true) }))
	if err != nil {
		return fmt.Errorf("redirect crash output: %w", err)
	}
	return nil
}

// Close closes the pipe. Later records are dropped.
func (w *NodeWriter) Close() error { return w.f.Close() }
