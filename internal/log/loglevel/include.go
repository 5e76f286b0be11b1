package loglevel

import (
	"context"
	"log/slog"
)

// Include returns a handler that passes next the records at or above level, in addition to
// the records that next enables.
func Include(next slog.Handler, level slog.Leveler) slog.Handler { return includer{next, level} }

type includedKey struct{}

// IsIncluded reports whether [Include] has selected the record that is handled with ctx. A
// handler that checks levels again in Handle must keep such a record.
func IsIncluded(ctx context.Context) bool { return ctx.Value(includedKey{}) != nil }

type includer struct {
	next  slog.Handler
	level slog.Leveler
}

func (h includer) Enabled(ctx context.Context, l slog.Level) bool {
	return l >= h.level.Level() || h.next.Enabled(ctx, l)
}

func (h includer) Handle(ctx context.Context, r slog.Record) error {
	if r.Level >= h.level.Level() {
		ctx = context.WithValue(ctx, includedKey{}, true)
	}
	return h.next.Handle(ctx, r)
}

func (h includer) WithAttrs(attrs []slog.Attr) slog.Handler {
	return includer{h.next.WithAttrs(attrs), h.level}
}

func (h includer) WithGroup(name string) slog.Handler {
	return includer{h.next.WithGroup(name), h.level}
}
