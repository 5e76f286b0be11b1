// Package relayclient makes a node service reachable through the servers' relays.
//
// The node keeps a few idle connections open to every relay, and the relay
// splices each one to the next client that connects. Every connection uses up a
// relay ticket, so tickets are fetched well before they expire or run out. Idle
// connections stay usable while the manager cannot issue tickets.
package relayclient

import (
	"context"
	"log/slog"
	"maps"
	"net"
	"sync"
	"time"

	"trivet/internal/retry"
	"trivet/internal/serverpool"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel/carrier"
)

const (
	// minFetchInterval is the minimum time between ticket requests.
	minFetchInterval = 250 * time.Millisecond
	// attemptTimeout bounds a ticket request or a dial.
	attemptTimeout = 10 * time.Second
	// retryMin and retryMax bound the backoff after a failure.
	retryMin, retryMax = 100 * time.Millisecond, 5 * time.Second
	// normalBatch and burstBatch are the tickets requested per idle connection,
	// normally and after a relay has run low.
	normalBatch, burstBatch = 3, 8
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
	// Dial connects to a relay. The default dials TCP.
	Dial   func(ctx context.Context, address string) (net.Conn, error)
	Logger *slog.Logger
}

type client struct {
	Config
	refill chan struct{}     // signaled when a relay is low on tickets
	relays map[string]*relay // by address; used only by run
	wg     sync.WaitGroup
}

// Run offers the service at every relay until ctx is done.
func Run(ctx context.Context, cfg Config) {
	if cfg.Dial == nil {
		cfg.Dial = serverpool.DialTCP
	}
	c := &client{Config: cfg, refill: make(chan struct{}, 1), relays: make(map[string]*relay)}
	defer c.wg.Wait()
	c.run(ctx)
}

func (c *client) run(ctx context.Context) {
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	batch, failing := normalBatch, false
	for {
		resp, err := c.fetchTickets(ctx, batch)
		if err != nil {
			if !failing && ctx.Err() == nil {
				c.Logger.Warn("failed to fetch relay tickets; retrying", "service", c.Service.String(), "err", err)
			}
			failing = true
			if backoff.Wait(ctx) != nil {
				return
			}
			continue
		}
		failing = false
		backoff.Reset()
		if c.OnGrantKeys != nil {
			c.OnGrantKeys(resp.GetGrantKeys())
		}
		c.updateRelays(ctx, resp.GetRelays())
		renew := time.After(time.Duration(resp.GetValidFor()) / 3)
		if retry.Sleep(ctx, minFetchInterval) != nil {
			return
		}
		select {
		case <-renew:
			batch = normalBatch
		case <-c.refill:
			batch = burstBatch
		case <-ctx.Done():
			return
		}
	}
}

func (c *client) fetchTickets(ctx context.Context, batch int) (*carrierv1.GetRelayTicketsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	req := &carrierv1.GetRelayTicketsRequest{Service: c.Service, Count: int32(batch * c.IdleConns)}
	return carriersvc.NewCarriersClient(c.Pool).GetRelayTickets(ctx, req)
}

func (c *client) requestRefill() {
	select {
	case c.refill <- struct{}{}:
	default:
	}
}

// updateRelays stores new tickets, connects to new relays and drops removed ones.
func (c *client) updateRelays(ctx context.Context, relays []*carrierv1.Relay) {
	removed := maps.Clone(c.relays)
	for _, listed := range relays {
		address := listed.GetAddress()
		delete(removed, address)
		if r := c.relays[address]; r != nil {
			r.setTickets(listed.GetTickets())
			continue
		}
		relayCtx, cancel := context.WithCancel(ctx)
		r := &relay{address: address, cancel: cancel, tickets: listed.GetTickets(), refilled: make(chan struct{})}
		c.relays[address] = r
		for range c.IdleConns {
			c.wg.Go(func() { c.acceptLoop(relayCtx, r) })
		}
	}
	for address, r := range removed {
		r.cancel()
		delete(c.relays, address)
	}
}

// acceptLoop keeps one idle connection open at r until ctx is done.
func (c *client) acceptLoop(ctx context.Context, r *relay) {
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for {
		conn, err := c.accept(ctx, r)
		if err == nil {
			backoff.Reset()
			c.Serve(conn, r.address)
			continue
		}
		if ctx.Err() != nil {
			return
		}
		c.Logger.Debug("relay connection failed; retrying", "relay", r.address, "err", err)
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}

// accept connects to r and waits until it splices the connection to a client.
func (c *client) accept(ctx context.Context, r *relay) (net.Conn, error) {
	relayTicket, err := r.takeTicket(ctx, c.IdleConns, c.requestRefill)
	if err != nil {
		return nil, err
	}
	dialCtx, cancel := context.WithTimeout(ctx, attemptTimeout)
	conn, err := c.Dial(dialCtx, r.address)
	cancel()
	if err != nil {
		return nil, err
	}
	return conn, carrier.Join(ctx, conn, ticket.Offer, relayTicket)
}
