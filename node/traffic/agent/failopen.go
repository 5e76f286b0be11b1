//go:build linux

package agent

import (
	"context"
	"time"

	"trivet/internal/retry"
	"trivet/node/traffic/steal"
)

const (
	// sessionPrefix and a pod's UID make up the ID of its agent's session, as in the Telepresence contract.
	sessionPrefix = "agent:"
	// failOpenGrace is how long proxied connections may delay the agent's next attempt.
	failOpenGrace = time.Second
)

// FailOpen stands in for an agent that cannot run, until ctx is done. The pod's traffic goes to the
// application, and its intercepts stop being active. It uses only Pod, Attach, Pool and Logger of cfg.
func FailOpen(ctx context.Context, cfg *Config) {
	// A proxied pod gets no traffic at all without a backend.
	if backend, err := cfg.Attach(ctx, cfg.Pod); err != nil {
		cfg.Logger.Error("failed to attach to pod", "err", err)
	} else {
		defer closeGracefully(context.WithoutCancel(ctx), backend)
		if err := steal.DisarmAll(backend); err != nil {
			cfg.Logger.Error("failed to disarm pod", "err", err)
		}
		backend.Listener() // a proxy may not accept before this call
	}
	// The session may be that of an earlier process, which has taken its ID with it.
	for backoff := (retry.Backoff{Max: endTimeout}); requestEnd(ctx, cfg, sessionPrefix+cfg.Pod.UID) != nil; {
		if backoff.Wait(ctx) != nil {
			return
		}
	}
	<-ctx.Done()
}

func closeGracefully(ctx context.Context, backend steal.Backend) {
	defer backend.Close()
	ctx, cancel := context.WithTimeout(ctx, failOpenGrace)
	defer cancel()
	if backend.Yield() == nil {
		backend.Drain(ctx)
	}
}
