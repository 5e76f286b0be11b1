//go:build linux

// This file forwards logs from a node's processes to its debug process.
//
// Each process copies its log records and crash output to a FIFO in the state
// directory, which the debug process reads into a log tree.
//
//   - Logging never blocks. If the pipe is full, records are dropped, and their
//     count is sent once there is room.
//   - The pipe buffers records while the debug process restarts.
//   - Writes are atomic, even with several writers. Long messages are split into
//     several records.
//   - Any other data in the pipe, such as a stack trace, becomes raw entries.

package logtree

import (
	"bytes"
	"context"
	"log/slog"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"time"

	"trivet/internal/log/loglevel"
	"trivet/proto/metropolis/logentry"
)

// Attributes that identify a record's source. They are omitted from the text: the
// actor extends the DN, and the other attributes are constant per process.
const (
	attrActor   = "actor"
	attrNode    = "node"
	attrProcess = "process"
)

// NodeHandler returns a handler that forwards records to next, and also to emit if they
// are at or above the lower of level and Info. The emit function must not block.
func NodeHandler(next slog.Handler, level slog.Leveler, emit func(NodeRecord)) slog.Handler {
	f := &formatter{}
	return &handler{
		next: next, level: level, emit: emit, format: f,
		attrs: slog.NewTextHandler(&f.buf, &slog.HandlerOptions{Level: slog.LevelInfo}),
	}
}

type handler struct {
	next  slog.Handler
	level slog.Leveler
	emit  func(NodeRecord)

	actor   string // dotted path of the actor
	grouped bool   // inside a group, where keys have no special meaning
	attrs   slog.Handler
	format  *formatter // output of attrs
}

// formatter is shared by a handler and all handlers derived from it.
type formatter struct {
	mu  sync.Mutex
	buf bytes.Buffer // guarded by mu
}

func (h *handler) shouldEmit(l slog.Level) bool { return l >= min(slog.LevelInfo, h.level.Level()) }

// Enabled implements slog.Handler.
func (h *handler) Enabled(ctx context.Context, l slog.Level) bool {
	return h.shouldEmit(l) || h.next.Enabled(ctx, l)
}

// Handle implements slog.Handler.
func (h *handler) Handle(ctx context.Context, rec slog.Record) error {
	included := loglevel.IsIncluded(ctx)
	if included || h.shouldEmit(rec.Level) {
		h.emit(h.record(ctx, rec))
	}
	if included || h.next.Enabled(ctx, rec.Level) {
		return h.next.Handle(ctx, rec)
	}
	return nil
}

// WithAttrs implements slog.Handler.
func (h *handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	c := *h
	c.next = h.next.WithAttrs(attrs)
	attrs, c.actor = h.extractSource(attrs)
	c.attrs = h.attrs.WithAttrs(attrs)
	return &c
}

// WithGroup implements slog.Handler.
func (h *handler) WithGroup(name string) slog.Handler {
	c := *h
	c.next, c.attrs = h.next.WithGroup(name), h.attrs.WithGroup(name)
	c.grouped = h.grouped || name != ""
	return &c
}

// extractSource removes the source attributes and returns the actor's path.
func (h *handler) extractSource(attrs []slog.Attr) (rest []slog.Attr, actor string) {
	actor = h.actor
	if h.grouped {
		return attrs, actor
	}
	for _, a := range attrs {
		switch a.Key {
		case attrActor:
			actor = JoinDN(strings.Split(a.Value.String(), ".")...)
		case attrNode, attrProcess:
		default:
			rest = append(rest, a)
		}
	}
	return rest, actor
}

// emptyRecord is the text handler's output for a record with no time or message.
const emptyRecord = `level=INFO msg=""`

func (h *handler) record(ctx context.Context, rec slog.Record) NodeRecord {
	attrs := make([]slog.Attr, 0, rec.NumAttrs())
	rec.Attrs(func(a slog.Attr) bool {
		attrs = append(attrs, a)
		return true
	})
	attrs, actor := h.extractSource(attrs)
	attrsOnly := slog.NewRecord(time.Time{}, slog.LevelInfo, "", 0)
	attrsOnly.AddAttrs(attrs...)

	h.format.mu.Lock()
	defer h.format.mu.Unlock()
	h.format.buf.Reset()
	_ = h.attrs.Handle(ctx, attrsOnly) // writing to a buffer cannot fail
	text := strings.TrimSuffix(strings.TrimPrefix(h.format.buf.String(), emptyRecord), "\n")
	return NodeRecord{
		Time: rec.Time.UnixNano(), Severity: severity(rec.Level), Actor: actor, Location: location(rec.PC),
		Text: rec.Message + text,
	}
}

func severity(l slog.Level) logentry.LeveledLogSeverity {
	switch {
	case l > slog.LevelError:
		return logentry.LeveledLogSeverity_FATAL
	case l == slog.LevelError:
		return logentry.LeveledLogSeverity_ERROR
	case l >= slog.LevelWarn:
		return logentry.LeveledLogSeverity_WARNING
	}
	return logentry.LeveledLogSeverity_INFO
}

// location returns the base file name and line for pc.
func location(pc uintptr) string {
	if pc == 0 {
		return ""
	}
	f, _ := runtime.CallersFrames([]uintptr{pc}).Next()
	return filepath.Base(f.File) + ":" + strconv.Itoa(f.Line)
}
