//go:build linux

package debug

import (
	"context"
	"log/slog"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/node/debug/logtree"
)

// A Source collects logs from outside the node's own processes, such as container
// output. It appends entries to tree until ctx is done or an error occurs.
type Source func(ctx context.Context, tree *logtree.Tree) error

// Backoff bounds for restarting a failed source.
const (
	sourceRetryMin = time.Second
	sourceRetryMax = time.Minute
)

// Follow runs source until ctx is done, restarting it after an error or panic.
func Follow(ctx context.Context, name string, source Source, tree *logtree.Tree, logger *slog.Logger) {
	backoff := retry.Backoff{Min: sourceRetryMin, Max: sourceRetryMax}
	for {
		start := time.Now()
		err := panics.Try(func() error { return source(ctx, tree) })
		if ctx.Err() != nil {
			return
		}
		if time.Since(start) > sourceRetryMax {
			backoff.Reset()
		}
		logger.Warn("log source failed; retrying", "source", name, "err", err)
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}
