// Package relayclient has a process of a node wait at the relays of the manager's servers for
// those who want to reach it: for the carriers of intercepts, or for the debug service.
//
// Some connections are kept open to every server, each of which a relay joins with the
// next one who comes. What the relays want to see (passes) follows from the manager and
// is renewed long before it ends. While no server gives new ones, those that wait go on
// waiting.
package relayclient

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/retry"
	"trivet/internal/serverpool"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel/carrier"
)

const (
	// askAgain is the shortest time between two questions for passes.
	askAgain = 250 * time.Millisecond
	// askTimeout bounds a question for passes, and a connection to a relay.
	askTimeout = 10 * time.Second
	// retryMin and retryMax are the wait after a failure.
	retryMin, retryMax = 100 * time.Millisecond, 5 * time.Second
)

// Config describes a Meeter.
type Config struct {
	// Offers is how many connections wait at each relay.
	Offers int
	Pool   *serverpool.Pool
	// Ask asks a server for passes: for each relay that many, if the server has no other
	// opinion.
	Ask func(ctx context.Context, server carriersvc.CarriersClient, passes int32) (*carrierv1.GetPassesResponse, error)
	// Serve gets each connection that a relay has joined, and owns it. As long as it has
	// not returned, one less waits there.
	Serve  func(conn net.Conn, relay string)
	Logger *slog.Logger
	// Dial connects to relays; nil means the system's dialer.
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Meeter waits at relays.
type Meeter struct {
	cfg Config
	// hungry has an entry when passes have run out.
	hungry chan struct{}
	// need is how many passes to ask for, if not the usual number.
	need atomic.Int32
	// offers are those that wait.
	offers sync.WaitGroup
	// relays are by address, and belong to Run.
	relays map[string]*relay
}

// New makes a Meeter that waits nowhere before Run.
func New(cfg Config) *Meeter {
	if cfg.Dial == nil {
		cfg.Dial = func(ctx context.Context, address string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}
	}
	return &Meeter{cfg: cfg, hungry: make(chan struct{}, 1), relays: make(map[string]*relay)}
}

// usual is how many passes are asked for, many when fewer than few are left of them at a
// relay: those who come may come in bursts.
func (m *Meeter) usual() int32 { return 3 * int32(m.cfg.Offers) }
func (m *Meeter) many() int32  { return 8 * int32(m.cfg.Offers) }
func (m *Meeter) few() int     { return m.cfg.Offers }

// Run waits at the relays until ctx ends.
func (m *Meeter) Run(ctx context.Context) {
	defer m.offers.Wait()
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for {
		got, err := m.ask(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			m.cfg.Logger.Debug("no passes for relays", "err", err)
			if backoff.Wait(ctx) != nil {
				return
			}
			continue
		}
		backoff.Reset()
		m.use(ctx, got.GetRelays())
		if !m.pause(ctx, time.Duration(got.GetValidFor())/3) {
			return
		}
	}
}

// starve has it asked for many passes soon.
func (m *Meeter) starve() {
	m.need.Store(m.many())
	select {
	case m.hungry <- struct{}{}:
	default:
	}
}

// pause waits until new passes are due; false: ctx has ended.
func (m *Meeter) pause(ctx context.Context, d time.Duration) bool {
	for _, wait := range []struct {
		time  time.Duration
		until <-chan struct{}
	}{{askAgain, nil}, {max(d-askAgain, 0), m.hungry}} {
		timer := time.NewTimer(wait.time)
		select {
		case <-timer.C:
		case <-wait.until:
			timer.Stop()
		case <-ctx.Done():
			timer.Stop()
			return false
		}
	}
	return true
}

func (m *Meeter) ask(ctx context.Context) (*carrierv1.GetPassesResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	return m.cfg.Ask(ctx, carriersvc.NewCarriersClient(m.cfg.Pool), max(m.need.Swap(0), m.usual()))
}

// use takes new passes, waits at relays that are new, and leaves those that are gone.
func (m *Meeter) use(ctx context.Context, relays []*carrierv1.Relay) {
	there := make(map[string]bool)
	for _, r := range relays {
		there[r.GetAddress()] = true
		x := m.relays[r.GetAddress()]
		if x == nil {
			x = &relay{address: r.GetAddress(), more: make(chan struct{})}
			var rctx context.Context
			rctx, x.cancel = context.WithCancel(ctx)
			m.relays[x.address] = x
			for range m.cfg.Offers {
				m.offers.Go(func() { m.offer(rctx, x) })
			}
		}
		var passes [][]byte
		for _, p := range r.GetPasses() {
			passes = append(passes, p.GetTicket())
		}
		x.renew(passes)
	}
	for address, x := range m.relays {
		if !there[address] {
			x.cancel()
			delete(m.relays, address)
		}
	}
}

// offer waits at a relay, again and again.
func (m *Meeter) offer(ctx context.Context, r *relay) {
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for {
		conn, err := m.wait(ctx, r)
		if err == nil {
			backoff.Reset()
			m.cfg.Serve(conn, r.address)
			continue
		}
		if ctx.Err() != nil {
			return
		}
		m.cfg.Logger.Debug("relay does not take the node", "relay", r.address, "err", err)
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}

// wait returns a connection that a relay has joined with another one.
func (m *Meeter) wait(ctx context.Context, r *relay) (net.Conn, error) {
	pass, err := r.pass(ctx, m.few(), m.starve)
	if err != nil {
		return nil, err
	}
	dctx, cancel := context.WithTimeout(ctx, askTimeout)
	conn, err := m.cfg.Dial(dctx, r.address)
	cancel()
	if err != nil {
		return nil, err
	}
	return conn, carrier.Join(ctx, conn, ticket.Offer, pass)
}
