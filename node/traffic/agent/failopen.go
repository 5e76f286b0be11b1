//go:build linux

package agent

import (
	"context"
	"sync"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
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
	// The bug may be in one of the two steps, which must not prevent the other.
	var steps sync.WaitGroup
	for _, step := range []func(context.Context, *Config) error{passThrough, endLastSession} {
		steps.Go(func() {
			defer panics.Recover(nil)
			backoff := retry.Backoff{Min: attachMin, Max: attachMax}
			for err := step(ctx, cfg); err != nil && backoff.Wait(ctx) == nil; err = step(ctx, cfg) {
				cfg.Logger.Warn("failed to leave a pod to its application; retrying", "err", err)
			}
		})
	}
	steps.Wait()
}

// endLastSession also ends the session of an earlier process, which has taken the ID with it.
func endLastSession(ctx context.Context, cfg *Config) error {
	return requestEnd(ctx, cfg, sessionPrefix+cfg.Pod.UID)
}

// passThrough holds a disarmed backend until ctx is done, because a proxied pod gets no traffic without one.
func passThrough(ctx context.Context, cfg *Config) error {
	backend, err := cfg.Attach(ctx, cfg.Pod)
	if err != nil {
		return err
	}
	defer closeGracefully(context.WithoutCancel(ctx), backend)
	if err := steal.DisarmAll(backend); err != nil {
		return err
	}
	backend.Listener() // a proxy may not accept before this call
	<-ctx.Done()
	return nil
}

func closeGracefully(ctx context.Context, backend steal.Backend) {
	defer backend.Close()
	ctx, cancel := context.WithTimeout(ctx, failOpenGrace)
	defer cancel()
	if backend.Yield() == nil {
		backend.Drain(ctx)
	}
}
