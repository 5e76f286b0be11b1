package portmux

import (
	"net/netip"

	"trivet/internal/limit"
)

// A stage is a step towards authentication. Each has its own gate, so that a cheap flood
// cannot evict a peer at the same address that has come further.
type stage int

const (
	stageAccepted  stage = iota
	stageHello           // has sent a complete ClientHello
	stageAnonymous       // has completed TLS without a certificate
	stageCount
)

// anonymousWeight is the cost of an anonymous connection, which can buffer requests,
// relative to a handshake.
const anonymousWeight = 4

// gates holds the unauthenticated connections.
type gates [stageCount]*limit.Gate

func newGates(size int) *gates {
	return &gates{
		stageAccepted:  limit.NewGate(size),
		stageHello:     limit.NewGate(size),
		stageAnonymous: limit.NewGate(max(size/anonymousWeight, 1)),
	}
}

// enter moves c to a stage. No other goroutine may be able to close c yet.
func (g *gates) enter(c *conn, s stage) {
	if c.release != nil {
		defer c.release()
	}
	c.release = g[s].AdmitTenant(c.RemoteAddr(), c.tenant, c.evict)
}

// Rate (per second) and burst of the handshakes of each signer.
const handshakeRate, handshakeBurst = 200, 2 * DefaultMaxPending

// awaitTurn waits until c may use the CPU for its handshake. It waits for the rate during its
// turn, so that the parties share the rate equally.
func (m *Mux) awaitTurn(c *conn) error {
	// An address can stand for many peers that name no tenant, such as those behind a NAT.
	if err := m.signers.AcquireFirst(c.routing, c.party()); err != nil {
		return err
	}
	if err := m.handshakes.Wait(c.routing); err != nil {
		m.signers.Release()
		return err
	}
	c.endTurn = m.signers.Release
	return nil
}

func (g *gates) count() (n int) {
	for _, gate := range g {
		n += gate.Len()
	}
	return n
}

// Reserve replaces the addresses for whose handshakes room is kept.
func (m *Mux) Reserve(addrs []netip.Addr) {
	for _, gate := range m.pending {
		gate.Reserve(addrs)
	}
}

// Evictions returns the number of evicted connections, including delivered ones.
func (m *Mux) Evictions() (n uint64) {
	for _, gate := range m.pending {
		n += gate.Evictions()
	}
	return n
}
