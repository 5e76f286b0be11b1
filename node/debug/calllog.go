// This file records calls to a node's debug service as JSON lines, one when a
// call starts and one when it ends.
//
// A full file is rotated to FILE.1, replacing the previous one. Every record is also in
// the process's log, which can be kept for longer. Writes are unbuffered, so records
// survive a process crash. If the file cannot be opened, the next write tries again.

package debug

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"time"
)

// DefaultCallLogBytes is the default file size limit, enough for tens of thousands of
// calls.
const DefaultCallLogBytes = 16 << 20

// CallRecord is one line of the audit log.
type CallRecord struct {
	Time time.Time `json:"time"`
	// Call is an ID shared by the two records of a call.
	Call string `json:"call"`
	// Event is CallBegin or CallEnd.
	Event string `json:"event"`
	// Caller is the caller's identity or, without a certificate, its address.
	Caller string `json:"caller"`
	Method string `json:"method"`
	// Details holds the request parameters and, in the CallEnd record, results.
	Details map[string]any `json:"details,omitempty"`
	// Code, Reason and Message describe the outcome.
	Code    string `json:"code,omitempty"`
	Reason  string `json:"reason,omitempty"`
	Message string `json:"message,omitempty"`
	// Duration is the length of the call, formatted by time.Duration.String.
	Duration string `json:"duration,omitempty"`
}

// Values of CallRecord.Event.
const (
	CallBegin = "begin"
	CallEnd   = "end"
)

// CallLog writes records to a file. It is safe for concurrent use.
type CallLog struct {
	path   string
	max    int64
	logger *slog.Logger

	mu     sync.Mutex
	f      *os.File // guarded by mu; nil until the first record
	size   int64    // guarded by mu
	closed bool     // guarded by mu
}

// NewCallLog returns a CallLog that appends to path, creating it with mode 0600 and rotating
// it at maxBytes.
func NewCallLog(path string, maxBytes int64, logger *slog.Logger) *CallLog {
	return &CallLog{path: path, max: maxBytes, logger: logger}
}

// open opens the file; l.mu is held.
func (l *CallLog) open() error {
	f, err := os.OpenFile(l.path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("open audit log: %w", err)
	}
	st, err := f.Stat()
	if err != nil {
		f.Close()
		return fmt.Errorf("open audit log: %w", err)
	}
	l.f, l.size = f, st.Size()
	return nil
}

// Write appends a record.
func (l *CallLog) Write(r CallRecord) error {
	line, err := json.Marshal(r)
	if err != nil {
		return fmt.Errorf("write audit log: %w", err)
	}
	l.logger.Info("debug call", "method", r.Method, "caller", r.Caller, "event", r.Event, "call", r.Call, "details", r.Details,
		"code", r.Code, "reason", r.Reason, "message", r.Message, "duration", r.Duration)
	line = append(line, '\n')
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return fmt.Errorf("write audit log: %w", fs.ErrClosed)
	}
	if l.f == nil {
		if err := l.open(); err != nil {
			return err
		}
	}
	if l.size+int64(len(line)) > l.max && l.size > 0 {
		if err := l.rotate(); err != nil {
			return err
		}
	}
	n, err := l.f.Write(line)
	l.size += int64(n)
	if err != nil {
		return fmt.Errorf("write audit log: %w", err)
	}
	return nil
}

// rotate starts a new file, or keeps the current one on error. The caller must hold
// l.mu.
func (l *CallLog) rotate() error {
	if oldest, err := os.Stat(l.path + ".1"); err == nil {
		l.logger.Warn("the audit log is full; its oldest records remain only in this log", "path", l.path, "until", oldest.ModTime())
	}
	if err := os.Rename(l.path, l.path+".1"); err != nil {
		return fmt.Errorf("rotate audit log: %w", err)
	}
	old := l.f
	if err := l.open(); err != nil {
		return errors.Join(err, os.Rename(l.path+".1", l.path))
	}
	return old.Close()
}

// Close closes the file. Later writes fail with fs.ErrClosed.
func (l *CallLog) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	if l.f == nil {
		return nil
	}
	f := l.f
	l.f = nil
	return f.Close()
}
