package debug

import (
	"context"
	"log/slog"
	"time"

	"trivet/internal/actor"
	"trivet/internal/retry"
	"trivet/node/debug/logtree"
)

// Source brings the output of what is no process of the node, such as containers.
type Source interface {
	// Run puts lines into the tree, as logtree.Raw makes them, until ctx ends. DNs
	// begin with containers, then namespace, pod and container: logtree.JoinDN makes
	// them of names. An error means that it has to be started again.
	Run(ctx context.Context, tree *logtree.Tree) error
}

// Bounds of the wait before a source that failed is started again.
const (
	sourceRetryMin = time.Second
	sourceRetryMax = time.Minute
)

// Follow runs a source until ctx ends, and again whenever it fails.
func Follow(ctx context.Context, name string, s Source, tree *logtree.Tree, logger *slog.Logger) {
	backoff := retry.Backoff{Min: sourceRetryMin, Max: sourceRetryMax}
	for {
		start := time.Now()
		var err error
		if panicked := actor.Catch(func() { err = s.Run(ctx, tree) }); panicked != nil {
			err = panicked
		}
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
