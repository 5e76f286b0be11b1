package audit

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"trivet/internal/log/logqueue"
)

const (
	// backlogFile, in the data directory, has a copy of the events that wait for the log's reader.
	backlogFile = "audit-backlog"
	// maxBacklogBytes is half of what the queue holds, which leaves room for changes that withdraw access.
	maxBacklogBytes = 64 << 20
)

// An Output is the writer under a [Log]. It loses no event while the log's reader stalls, even if the
// process ends meanwhile: the next process then writes the event, perhaps for the second time. It is safe
// for concurrent use.
type Output struct {
	queue  *logqueue.Queue
	path   string
	logger *slog.Logger
	bytes  atomic.Int64 // in the backlog; writers hold mu

	mu      sync.Mutex
	waiting []<-chan struct{} // guarded by mu; for the lines in the backlog that may be unwritten
}

// OpenOutput returns an Output to queue, and queues the backlog that an earlier process left in dataDir.
func OpenOutput(queue *logqueue.Queue, dataDir string, logger *slog.Logger) (*Output, error) {
	o := &Output{queue: queue, path: filepath.Join(dataDir, backlogFile), logger: logger}
	backlog, err := os.ReadFile(o.path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read unwritten audit events: %w", err)
	}
	for line := range bytes.Lines(backlog) {
		// A crash may have cut off the last line, whose call was then not answered.
		if bytes.HasSuffix(line, []byte("\n")) {
			o.waiting = append(o.waiting, queue.Keep(line))
		}
	}
	o.bytes.Store(int64(len(backlog)))
	o.Trim()
	return o, nil
}

// Write returns once the line p is in the log or in the backlog. It never fails.
func (o *Output) Write(p []byte) (int, error) {
	written := o.queue.Keep(p)
	if isClosed(written) {
		return len(p), nil
	}
	if err := o.save(p, written); err != nil {
		o.logger.Error("failed to save an audit event; its call waits for the log", "err", err)
		<-written
	}
	return len(p), nil
}

func (o *Output) save(p []byte, written <-chan struct{}) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.waiting = append(o.waiting, written)
	o.bytes.Add(int64(len(p)))
	f, err := os.OpenFile(o.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(p)
	return errors.Join(err, f.Close())
}

// Trim deletes the backlog if the log has all of its events. The owner must call it regularly.
func (o *Output) Trim() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for len(o.waiting) > 0 && isClosed(o.waiting[0]) {
		o.waiting = o.waiting[1:]
	}
	if len(o.waiting) == 0 && o.bytes.Swap(0) > 0 {
		_ = os.Remove(o.path) // at worst, the next process repeats the events
	}
}

// IsFull reports whether calls that cause events should be refused.
func (o *Output) IsFull() bool { return o.bytes.Load() >= maxBacklogBytes }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
