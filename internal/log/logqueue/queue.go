// Package logqueue keeps a process working while nobody reads its log.
//
// Lines wait in a bounded [Queue], from which another goroutine writes them. As long as the output keeps
// up, a caller waits for its own line, so that even a crash loses nothing that was logged before it.
package logqueue

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"
)

const (
	// maxBytes bounds the lines that may be dropped. It holds a few thousand.
	maxBytes = 1 << 20
	// maxKeptBytes bounds the lines that must not be. It holds about 400,000 audit events.
	maxKeptBytes = 128 << 20

	// Write waits for at most maxWait at once, and in the long run for one part in waitShare of the
	// time. The second limit keeps a reader that is merely slow from setting the pace of the process.
	maxWait   = 100 * time.Millisecond
	waitShare = 100
	// maxKeptWait is how far the output may lag before Keep stops waiting for it.
	maxKeptWait = 500 * time.Millisecond

	// stalledAfter is how long the output may take for one line before it counts as stalled.
	stalledAfter = 2 * time.Second
	// maxFlush keeps a slow reader from holding up the restart of a process.
	maxFlush = 5 * time.Second
	// retryDelay follows a failed write, as to a full disk.
	retryDelay = time.Second
	// dropNotice is how long a drop remains a [Queue.Problem].
	dropNotice = time.Minute
)

// Stderr is the queue for this process's standard error. The process must flush it before it exits.
var Stderr = &Queue{out: os.Stderr}

// A line is the data of one write. done is closed once it has been written or dropped.
type line struct {
	data   []byte
	number uint64
	queued time.Time
	done   chan struct{}
}

// A fifo holds lines, oldest first.
type fifo struct {
	lines []*line
	bytes int
}

func (f *fifo) pop() *line {
	l := f.lines[0]
	f.lines[0] = nil
	f.lines, f.bytes = f.lines[1:], f.bytes-len(l.data)
	return l
}

// A Queue passes lines to an output in order, each in one write. It is safe for concurrent use. Its
// goroutine runs only while lines wait, so it need not be closed.
type Queue struct {
	out io.Writer

	mu              sync.Mutex // guards the remaining fields
	droppable, kept fifo
	numbered        uint64
	// writing is the line that the output has been given at writingSince, or nil if the queue is idle.
	writing      *line
	writingSince time.Time
	// waitRepaid is when the time that Write has waited is no longer held against it.
	waitRepaid time.Time

	dropped, announced uint64
	lastDrop           time.Time
	notice             func(dropped uint64) []byte
}

// For returns a queue that writes to w. That is w itself if it is a Queue, and [Stderr] for [os.Stderr].
func For(w io.Writer) *Queue {
	if q, ok := w.(*Queue); ok {
		return q
	}
	if w == Stderr.out {
		return Stderr
	}
	return &Queue{out: w}
}

// SetNotice replaces the plain text that stands in the output for dropped lines. notice must not use q.
func (q *Queue) SetNotice(notice func(dropped uint64) []byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.notice = notice
}

// NewLogger returns a logger that writes JSON or text to q, with attrs as in [slog.Logger.With]. The
// notices of q take the same form from then on, whatever the level.
func (q *Queue) NewLogger(asJSON bool, level slog.Leveler, attrs ...any) *slog.Logger {
	newLogger := func(w io.Writer, opts *slog.HandlerOptions) *slog.Logger {
		if asJSON {
			return slog.New(slog.NewJSONHandler(w, opts)).With(attrs...)
		}
		return slog.New(slog.NewTextHandler(w, opts)).With(attrs...)
	}
	q.SetNotice(func(dropped uint64) []byte {
		var text bytes.Buffer
		newLogger(&text, nil).Warn("dropped log lines because the output was too slow", "lines", dropped)
		return text.Bytes()
	})
	return newLogger(q, &slog.HandlerOptions{Level: level})
}

// Write queues a copy of p, and never fails. A full queue drops its oldest lines, because the last ones
// before an exit explain it.
func (q *Queue) Write(p []byte) (int, error) {
	q.mu.Lock()
	for len(q.droppable.lines) > 0 && q.droppable.bytes+len(p) > maxBytes {
		close(q.droppable.pop().done)
		q.dropped++
		q.lastDrop = time.Now()
	}
	l := q.pushLocked(&q.droppable, p)
	if q.waitRepaid.Before(l.queued) {
		q.waitRepaid = l.queued
	}
	debt := q.waitRepaid.Sub(l.queued) / waitShare
	patience := maxWait - max(debt, q.lagLocked())
	q.mu.Unlock()

	if patience > 0 {
		l.await(patience)
		q.mu.Lock()
		q.waitRepaid = q.waitRepaid.Add(min(time.Since(l.queued), patience) * waitShare)
		q.mu.Unlock()
	}
	return len(p), nil
}

// Keep queues a copy of p that is never dropped, and returns a channel that is closed once the output has
// it. Keep waits for that unless the output lags. It blocks while too many such lines are queued.
func (q *Queue) Keep(p []byte) (written <-chan struct{}) {
	q.mu.Lock()
	for q.kept.bytes >= maxKeptBytes {
		current := q.writing
		q.mu.Unlock()
		<-current.done
		q.mu.Lock()
	}
	l := q.pushLocked(&q.kept, p)
	patience := maxKeptWait - q.lagLocked()
	q.mu.Unlock()
	l.await(patience)
	return l.done
}

// Flush waits until the queue is empty, the output has stalled, or a few seconds have passed.
func (q *Queue) Flush() {
	for start := time.Now(); time.Since(start) < maxFlush; {
		q.mu.Lock()
		current, since := q.writing, q.writingSince
		q.mu.Unlock()
		if current == nil || !current.await(stalledAfter-time.Since(since)) {
			return
		}
	}
}

// Dropped returns the number of lines that have been dropped.
func (q *Queue) Dropped() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dropped
}

// Problem describes a stall of the output or a recent drop, or returns "".
func (q *Queue) Problem() string {
	q.mu.Lock()
	defer q.mu.Unlock()
	switch silence := time.Since(q.writingSince); {
	case q.writing != nil && silence > stalledAfter:
		return fmt.Sprintf("the log has not been read for %s; lines are dropped when its queue is full (%d so far)",
			silence.Round(time.Second), q.dropped)
	case time.Since(q.lastDrop) < dropNotice:
		return fmt.Sprintf("the log was read too slowly, so %d lines were dropped", q.dropped)
	}
	return ""
}

// await reports whether l is done within d.
func (l *line) await(d time.Duration) bool {
	select {
	case <-l.done:
		return true
	case <-time.After(d):
		return false
	}
}

// lagLocked returns the age of the line that is being written. The queue must not be idle.
func (q *Queue) lagLocked() time.Duration { return time.Since(q.writing.queued) }

func (q *Queue) pushLocked(to *fifo, p []byte) *line {
	q.numbered++
	l := &line{data: bytes.Clone(p), number: q.numbered, queued: time.Now(), done: make(chan struct{})}
	if q.writing == nil {
		q.writing, q.writingSince = l, l.queued
		go q.drain(l)
	} else {
		to.lines, to.bytes = append(to.lines, l), to.bytes+len(p)
	}
	return l
}

// drain writes l and then the queued lines, until none is left.
func (q *Queue) drain(l *line) {
	for ; l != nil; l = q.advance() {
		for rest := l.data; ; time.Sleep(retryDelay) {
			n, err := q.out.Write(rest)
			if err == nil {
				break
			}
			rest = rest[n:]
		}
	}
}

// advance completes the line that was being written, and returns the next one or nil.
func (q *Queue) advance() *line {
	q.mu.Lock()
	defer q.mu.Unlock()
	close(q.writing.done)
	droppable, kept := q.droppable.lines, q.kept.lines
	q.writing, q.writingSince = nil, time.Now()
	switch {
	case len(kept) > 0 && (len(droppable) == 0 || kept[0].number < droppable[0].number):
		q.writing = q.kept.pop()
	case len(droppable) > 0:
		// The dropped lines were older than this one, so the notice marks their place.
		q.writing = q.droppable.pop()
		q.writing.data = append(q.takeNoticeLocked(), q.writing.data...)
	}
	return q.writing
}

// takeNoticeLocked returns the notice for the drops since its last call, or nil if there were none.
func (q *Queue) takeNoticeLocked() []byte {
	n := q.dropped - q.announced
	q.announced = q.dropped
	switch {
	case n == 0:
		return nil
	case q.notice != nil:
		return q.notice(n)
	}
	return fmt.Appendf(nil, "(%d lines omitted because the output is too slow)\n", n)
}
