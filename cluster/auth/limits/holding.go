//go:build linux

package limits

import (
	"context"
	"crypto/tls"
	"net"
	"syscall"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/fairshare"
	"trivet/internal/retry"
)

// The memory that is charged, in bytes.
const (
	// connBytes covers the buffers of TLS and gRPC, three goroutines and a certificate.
	connBytes = 96 << 10
	// callBytes covers a stream and the stacks of its handler.
	callBytes = 32 << 10
	// messageBytes covers the entry of a message in gRPC's queue.
	messageBytes = 256
	// queuedFactor converts the payload in a socket's queues to the kernel's memory.
	queuedFactor = 2
)

// The CPU time that is charged, in calls.
const (
	connCost  = 5.
	frameCost = 1. / 100
	// One frame can hold thousands of a stream's messages.
	messageCost = 1. / 50
	byteCost    = 1. / (16 << 10)
	// A byte of headers can expand to a whole field.
	headerByteCost = 1. / 256
	// A tunnel's payload is never decoded.
	tunnelByteCost = byteCost / 64
)

// minDelay is the shortest wait. A smaller debt is carried forward.
const minDelay = 5 * time.Millisecond

// A Holding is the part of an account that one connection uses.
type Holding struct {
	limiter *Limiter
	number  uint64
	// ended is done once the holding is released or evicted.
	ended context.Context
	end   context.CancelFunc

	account        *account // nil once ended
	tenant         string   // of the last account
	bytes, watches int      // included in those of the account
	sockets        []syscall.RawConn
	sampled        int // the part of bytes that inspect has measured
	// audit, if set, is called by inspect with the lock held, and returns further bytes to charge.
	audit func() int
}

func (l *Limiter) newHolding(who party) *Holding {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.opened++
	h := &Holding{limiter: l, number: l.opened, account: l.accountOf(who), tenant: who.name}
	h.ended, h.end = context.WithCancel(context.Background())
	h.account.holdings[h] = struct{}{}
	return h
}

// CheckConn returns an error if the owner of a certificate may open no more connections.
func (l *Limiter) CheckConn(state tls.ConnectionState) error {
	who, _, exempt := l.identify(state)
	if exempt {
		return nil
	}
	return l.checkRoom(who, connBytes)
}

func (l *Limiter) checkRoom(who party, n int) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	err := l.accountOf(who).checkRoom(n)
	if err != nil {
		l.refused["memory"]++
	}
	return err
}

// HoldRelay charges a relayed stream to the subject of a relay ticket, which has a grant
// because it has a ticket. The caller must Wait before it starts the stream, and Release
// the holding.
func (l *Limiter) HoldRelay(subject string) (*Holding, error) {
	id, _ := pki.ParseID(subject) // servers sign only valid ones
	who := party{Granted, id.Tenant()}
	if id.Role != pki.RoleClient {
		who = l.classify(login{id: id})
	}
	// The stream needs far less memory, but it takes two of the server's connections.
	const size = 2 * connBytes
	if err := l.checkRoom(who, size); err != nil {
		return nil, err
	}
	h := l.newHolding(who)
	l.mu.Lock()
	defer l.mu.Unlock()
	h.grow(size)
	return h, nil
}

// Wait charges the CPU time for a new connection, and waits until it is paid for.
func (h *Holding) Wait() {
	h.limiter.mu.Lock()
	delay := h.spend(connCost)
	h.limiter.mu.Unlock()
	h.sleep(delay)
}

// Attach charges the kernel buffers of sockets to h. Once h is evicted or released, it calls
// closeAll in its own goroutine, unless stop has been called.
func (h *Holding) Attach(closeAll func(), sockets ...syscall.RawConn) (stop func() bool) {
	h.limiter.mu.Lock()
	defer h.limiter.mu.Unlock()
	h.sockets = sockets
	return context.AfterFunc(h.ended, closeAll)
}

// Flush prepares for closing conn gracefully: the tenant pays for its undelivered data until the
// peer has it, and conn is reset if that is too much. Flush does not block. Nothing may be written
// to conn afterward.
func (h *Holding) Flush(conn net.Conn) {
	h.limiter.mu.Lock()
	tenant := h.tenant
	h.limiter.mu.Unlock()
	h.limiter.closed.Open(tenant).FlushSocket(conn)
}

// Release returns everything that h holds. It is idempotent.
func (h *Holding) Release() {
	h.limiter.mu.Lock()
	defer h.limiter.mu.Unlock()
	h.leave()
	h.end()
}

// sleep waits for delay, or until h ends.
func (h *Holding) sleep(delay time.Duration) {
	if delay > 0 {
		_ = retry.Sleep(h.ended, delay) // the caller's next I/O reports the end
	}
}

// inspect charges what no frame reveals.
func (h *Holding) inspect() {
	h.limiter.mu.Lock()
	sockets := h.sockets
	h.limiter.mu.Unlock()
	var n int
	for _, socket := range sockets {
		_ = socket.Control(func(fd uintptr) { n += fairshare.SocketMemory(fd) }) // fails only for a closed socket
	}
	h.limiter.mu.Lock()
	defer h.limiter.mu.Unlock()
	if h.audit != nil {
		n += h.audit()
	}
	h.grow(n - h.sampled)
	h.sampled = n
}

// The remaining methods require the Limiter's lock.

// spend charges CPU time and returns how long the connection must wait.
func (h *Holding) spend(calls float64) time.Duration {
	if h.account == nil {
		return 0
	}
	delay := h.account.spend(time.Now(), calls)
	if delay < minDelay {
		return 0
	}
	h.account.pool.delays++
	return delay
}

// grow charges n bytes, or returns them if n is negative. It may evict any holding of the
// pool, including h.
func (h *Holding) grow(n int) {
	a := h.account
	if a == nil {
		return
	}
	h.bytes += n
	a.bytes += n
	a.pool.bytes += n
	for float64(a.bytes) > a.pool.accountBytes {
		if a.class == Unknown || h.account == nil {
			a.largestHolding().evict("memory")
		} else {
			h.evict("memory")
		}
	}
	for float64(a.pool.bytes) > a.pool.maxBytes {
		a.pool.largestAccount().largestHolding().evict("memory")
	}
}

func (h *Holding) addWatches(n int) {
	h.watches += n
	if h.account != nil {
		h.account.watches += n
	}
}

func (h *Holding) evict(limit string) {
	if h.account != nil {
		h.limiter.refused[limit]++
	}
	h.leave()
	h.end()
}

// leave removes h from its account.
func (h *Holding) leave() {
	if a := h.account; a != nil {
		a.bytes -= h.bytes
		a.pool.bytes -= h.bytes
		a.watches -= h.watches
		delete(a.holdings, h)
		h.account = nil
	}
}

// move transfers h to the account of another party.
func (h *Holding) move(to party) {
	if h.account == nil || h.account.party == to {
		return
	}
	h.leave()
	bytes := h.bytes
	h.account, h.tenant, h.bytes = h.limiter.accountOf(to), to.name, 0
	h.account.holdings[h] = struct{}{}
	h.account.watches += h.watches
	h.grow(bytes)
	if a := h.account; a != nil && h.watches > 0 && float64(a.watches) > a.pool.accountWatches {
		h.evict("watches")
	}
}
