package relayclient

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"trivet/internal/auth/ticket"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// updateDialers runs one dial loop for each configured or advertised address.
func (c *client) updateDialers(ctx context.Context, relays []*carrierv1.Relay) {
	addresses := c.Pool.Addresses()
	for _, r := range relays {
		addresses = append(addresses, r.GetAddress())
	}
	for _, address := range addresses {
		if c.dialers[address] == nil {
			loopCtx, cancel := context.WithCancel(ctx)
			c.dialers[address] = cancel
			c.wg.Go(func() { c.dialLoop(loopCtx, address) })
		}
	}
	for address, cancel := range c.dialers {
		if !slices.Contains(addresses, address) {
			cancel()
			delete(c.dialers, address)
		}
	}
}

// dialLoop dials address whenever a server that it may lead to lacks a spare.
func (c *client) dialLoop(ctx context.Context, address string) {
	c.awaitStart(ctx)
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for ctx.Err() == nil {
		// redial stays nil, and so never fires, unless a dial has failed.
		var redial <-chan time.Time
		needed, changed := c.needsSpare(address)
		if needed {
			err := c.addSpare(ctx, address)
			if err == nil {
				backoff.Reset()
				continue
			}
			c.Logger.Debug("relay connection failed; retrying", "relay", address, "err", err)
			redial = time.After(backoff.Next() + c.Pool.ReconnectDelay())
		}
		select {
		case <-redial:
		case <-changed:
			backoff.Reset()
		case <-ctx.Done():
		}
	}
}

// needsSpare reports whether to dial address. The channel is closed when the result
// may have changed.
func (c *client) needsSpare(address string) (bool, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	anyLacking := false
	for _, r := range c.latest.GetRelays() {
		lacking := !c.isReachableLocked(r.GetServer())
		if r.GetAddress() == address {
			return lacking, c.changed.Next()
		}
		anyLacking = anyLacking || lacking
	}
	return anyLacking, c.changed.Next()
}

func (c *client) isReachableLocked(server string) bool {
	return c.offers[server] > 0 || c.spares[server] != nil
}

// reserve records a new spare at server, which closeSpare ends.
func (c *client) reserve(server string, closeSpare context.CancelFunc) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !slices.ContainsFunc(c.latest.GetRelays(), func(r *carrierv1.Relay) bool { return r.GetServer() == server }) {
		return fmt.Errorf("reached unknown server %q", server)
	}
	if c.isReachableLocked(server) {
		return fmt.Errorf("reached server %s, which needs no connection", server)
	}
	c.spares[server] = closeSpare
	return nil
}

// addSpare opens a connection that waits for a client in the background.
func (c *client) addSpare(ctx context.Context, address string) (err error) {
	defer panics.RecoverTo(&err)
	g, err := c.greet(ctx, address)
	if err != nil {
		return err
	}
	server := g.challenge.Server
	ctx, cancel := context.WithCancel(ctx)
	if err := c.reserve(server, cancel); err != nil {
		cancel()
		_ = g.conn.Close()
		return err
	}
	c.wg.Go(func() {
		defer cancel()
		defer c.update(func() { delete(c.spares, server) })
		start := time.Now()
		err := panics.Try(func() error { return c.join(ctx, g) })
		if err == nil {
			return
		}
		_ = g.conn.Close()
		c.Logger.Debug("spare relay connection closed", "relay", address, "err", err)
		_ = retry.Sleep(ctx, c.findPause(err, time.Since(start))) // the dial loop checks its context
	})
	return nil
}

// findPause returns the time until a spare that has failed with err at the given age is replaced.
func (c *client) findPause(err error, age time.Duration) time.Duration {
	if errors.Is(err, ticket.Overloaded) {
		// Without a spare, clients still reach the node through its own server.
		return retry.Jitter(overloadPause, rand.Float64())
	}
	return minConnLifetime - age + c.Pool.ReconnectDelay()
}
