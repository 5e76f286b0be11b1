// This file retains recent log records in memory for support bundles.

package cluster

import (
	"bytes"
	"log/slog"
	"sync"
)

// logRing holds log records as JSON lines and evicts the oldest when it is full. It is
// safe for concurrent use.
type logRing struct {
	mu      sync.Mutex
	lines   [][]byte // guarded by mu, oldest first
	size    int      // guarded by mu
	max     int
	evicted uint64 // guarded by mu
}

// newLogRing returns a logRing that holds at most maxBytes.
func newLogRing(maxBytes int) *logRing { return &logRing{max: maxBytes} }

// Write appends one record. Handlers in package slog call it once per record.
func (r *logRing) Write(line []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = append(r.lines, bytes.Clone(line))
	r.size += len(line)
	for r.size > r.max && len(r.lines) > 0 {
		r.size -= len(r.lines[0])
		r.lines[0] = nil
		r.lines = r.lines[1:]
		r.evicted++
	}
	return len(line), nil
}

// Bytes returns the retained records, oldest first, and the number evicted.
func (r *logRing) Bytes() (lines []byte, evicted uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return bytes.Join(r.lines, nil), r.evicted
}

// Handler returns a handler that forwards records to next and also stores those at
// or above level, regardless of next's level and format.
func (r *logRing) Handler(next slog.Handler, level slog.Leveler) slog.Handler {
	return slog.NewMultiHandler(next, slog.NewJSONHandler(r, &slog.HandlerOptions{Level: level}))
}
