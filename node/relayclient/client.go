// Package relayclient makes a node service reachable through the servers' relays.
//
// The node keeps a few idle connections open to every relay, and the relay
// splices each one to the next client that connects. It dials both the servers'
// advertised addresses and its configured ones. A configured address may lead to any server,
// as with a load balancer, so connections are counted by the server that responds.
package relayclient

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"trivet/internal/actor"
	"trivet/internal/auth/ticket"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

const (
	// fetchTimeout bounds a ticket request.
	fetchTimeout = 10 * time.Second
	// dialTimeout bounds the two round trips until a relay's challenge arrives.
	dialTimeout = 5 * time.Second
	// retryMin and retryMax bound the backoff after a failure.
	retryMin, retryMax = 100 * time.Millisecond, 5 * time.Second
	// minConnLifetime paces the replacement of connections that a relay rejects.
	minConnLifetime = 500 * time.Millisecond
)

// Config configures [Run].
type Config struct {
	Service carrierv1.Service
	// IdleConns is the number of idle connections to keep at each relay.
	IdleConns int
	Pool      *serverpool.Pool
	// Serve takes ownership of a connection from a client. The idle connection
	// is not replaced until Serve returns.
	Serve func(conn net.Conn, relay string)
	// OnGrantKeys, if set, receives the keys that verify session grants.
	OnGrantKeys func(keys [][]byte)
	// Start, if not nil, delays connecting to relays until it is closed. Tickets are
	// fetched regardless.
	Start <-chan struct{}
	// Dial connects to a relay. The default is [dialer.Server].
	Dial   dialer.Func
	Logger *slog.Logger
}

type client struct {
	Config
	dialers map[string]context.CancelFunc // by address; used only by run
	wg      *panics.Group
	refused chan struct{} // signals that a relay has refused the ticket; capacity 1

	mu      sync.Mutex
	latest  *carrierv1.GetRelayTicketsResponse // guarded by mu
	idle    map[string]int                     // guarded by mu; connections by server ID
	changed chan struct{}                      // guarded by mu; closed when more may be needed
}

// Run offers the service at every relay until ctx is done.
func Run(ctx context.Context, cfg Config) {
	if cfg.Dial == nil {
		cfg.Dial = dialer.Server{}.Dial
	}
	c := &client{Config: cfg, dialers: make(map[string]context.CancelFunc), idle: make(map[string]int), changed: make(chan struct{})}
	c.refused = make(chan struct{}, 1)
	c.wg, ctx = panics.WithContext(ctx)
	defer c.wg.Stop()
	c.run(ctx)
}

// run refreshes the ticket and the list of relays until ctx is done.
func (c *client) run(ctx context.Context) {
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	warned := false
	for {
		membersChanged := c.Pool.MembersChanged()
		resp, err := c.fetchTicket(ctx)
		if err != nil {
			// Log once for each outage.
			if !warned && ctx.Err() == nil {
				c.Logger.Warn("failed to fetch relay tickets; retrying", "service", c.Service.String(), "err", err)
			}
			warned = true
			if backoff.Wait(ctx) != nil {
				return
			}
			continue
		}
		warned = false
		backoff.Reset()
		if c.OnGrantKeys != nil {
			c.OnGrantKeys(resp.GetGrantKeys())
		}
		c.update(func() { c.latest = resp })
		c.updateDialers(ctx, resp.GetRelays())
		select {
		case <-time.After(max(time.Duration(resp.GetValidFor())/3, retryMin)):
			// Renew early, which leaves time for retries before the ticket expires.
		case <-c.refused:
			// The ticket has expired early: a clock has stepped, or this machine was suspended.
			_ = retry.Sleep(ctx, minConnLifetime) // the next round checks ctx
		case <-membersChanged:
		case <-ctx.Done():
			return
		}
	}
}

func (c *client) fetchTicket(ctx context.Context) (*carrierv1.GetRelayTicketsResponse, error) {
	ctx, end := actor.Step(ctx, "fetch relay tickets")
	defer end()
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	return carriersvc.NewCarriersClient(c.Pool).GetRelayTickets(ctx, &carrierv1.GetRelayTicketsRequest{Service: c.Service})
}

// update calls change with c.mu held and wakes the dial loops.
func (c *client) update(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
	close(c.changed)
	c.changed = make(chan struct{})
}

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

// dialLoop dials address whenever a server that it may lead to lacks idle connections.
func (c *client) dialLoop(ctx context.Context, address string) {
	if c.Start != nil {
		select {
		case <-c.Start:
		case <-ctx.Done():
		}
	}
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for ctx.Err() == nil {
		// redial stays nil, and so never fires, unless a dial has failed.
		var redial <-chan time.Time
		needed, changed := c.needsConn(address)
		if needed {
			err := c.addConn(ctx, address)
			if err == nil {
				backoff.Reset()
				continue
			}
			c.Logger.Debug("relay connection failed; retrying", "relay", address, "err", err)
			redial = time.After(backoff.Next())
		}
		select {
		case <-redial:
		case <-changed:
			backoff.Reset()
		case <-ctx.Done():
		}
	}
}

// needsConn reports whether to dial address. The channel is closed when the result
// may have changed.
func (c *client) needsConn(address string) (bool, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	anyLacking := false
	for _, r := range c.latest.GetRelays() {
		lacking := c.idle[r.GetServer()] < c.IdleConns
		if r.GetAddress() == address {
			return lacking, c.changed
		}
		anyLacking = anyLacking || lacking
	}
	return anyLacking, c.changed
}

// reserve counts a new connection to server and returns the ticket for it.
func (c *client) reserve(server string) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !slices.ContainsFunc(c.latest.GetRelays(), func(r *carrierv1.Relay) bool { return r.GetServer() == server }) {
		return nil, fmt.Errorf("reached unknown server %q", server)
	}
	if c.idle[server] >= c.IdleConns {
		return nil, fmt.Errorf("reached server %s, which has enough connections", server)
	}
	c.idle[server]++
	return c.latest.GetTicket(), nil
}

// addConn opens a connection that waits for a client in the background.
func (c *client) addConn(ctx context.Context, address string) (err error) {
	defer panics.RecoverTo(&err)
	_, end := actor.Step(ctx, "connect to a relay")
	defer end()
	dialCtx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := c.Dial(dialCtx, address)
	if err != nil {
		return err
	}
	challenge, err := ticket.Greet(dialCtx, conn)
	if err != nil {
		return err
	}
	relayTicket, err := c.reserve(challenge.Server)
	if err != nil {
		_ = conn.Close()
		return err
	}
	c.wg.Go(func() {
		defer c.update(func() { c.idle[challenge.Server]-- })
		start := time.Now()
		defer panics.Recover(func(error) {
			_ = conn.Close()
			_ = retry.Sleep(ctx, minConnLifetime)
		})
		if err := challenge.Join(ctx, conn, relayTicket); err != nil {
			c.Logger.Debug("idle relay connection closed", "relay", address, "err", err)
			if errors.Is(err, ticket.Refused) {
				select {
				case c.refused <- struct{}{}:
				default: // already pending
				}
			}
			_ = retry.Sleep(ctx, minConnLifetime-time.Since(start))
			return
		}
		c.Serve(conn, address)
	})
	return nil
}
