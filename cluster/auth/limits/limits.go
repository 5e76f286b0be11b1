//go:build linux

package limits

import (
	"cmp"
	"context"
	"crypto/x509"
	"maps"
	"runtime/debug"
	"sync"
	"time"

	"trivet/cluster/listener/portmux"
	"trivet/internal/auth/pki"
	"trivet/internal/fairshare"
	"trivet/internal/kube"
	"trivet/internal/retry"
)

// Config configures a Limiter. In each field, zero means the default and a negative
// value means no limit.
type Config struct {
	MemoryMiB      int `json:"memoryMiB" doc:"Memory for the connections and calls of users, of which one tenant may have an eighth. The default is half of the Go memory limit, up to 1024."`
	CallsPerSecond int `json:"callsPerSecond" doc:"Calls of one tenant that is not a server, node or operator. More are delayed. The burst is twice the rate."`
	Watches        int `json:"watchesPerTenant" doc:"Open streams of one tenant, other than tunnels. A node or operator may have 16 times as many."`
	MaxConnections int `json:"connections" doc:"Open connections of the server. Other servers may exceed it."`
	// Unauthenticated cannot be disabled.
	Unauthenticated int `json:"unauthenticatedConnections" doc:"Connections at each stage of authentication on the main port. More evict older ones. A negative value selects the default."`
}

// WithDefaults returns c with zero fields set to their defaults, except for MemoryMiB, whose
// default depends on the process.
func (c Config) WithDefaults() Config {
	c.CallsPerSecond = cmp.Or(c.CallsPerSecond, 500)
	c.Watches = cmp.Or(c.Watches, 256)
	c.MaxConnections = cmp.Or(c.MaxConnections, portmux.DefaultMaxConns)
	c.Unauthenticated = cmp.Or(c.Unauthenticated, portmux.DefaultMaxPending)
	return c
}

const (
	// maxDefaultMiB keeps the connections that users can afford well below DefaultMaxConns,
	// which leaves the rest to nodes and operators.
	maxDefaultMiB = 1024
	// minAccountBytes lets a caller without a grant learn so, however small the server.
	minAccountBytes = 4 << 20
	// closedBytes and closedFiles bound the closed sockets whose peers have yet to read.
	closedBytes, closedFiles = 128 << 20, 2048
	// sweepInterval is the period at which rates, kernel buffers and stalls are measured.
	sweepInterval = time.Second
)

// Callers tells a Limiter what it cannot read from a certificate. The functions must not block.
type Callers struct {
	// HasGrant reports whether a user with the client role may use any namespace.
	HasGrant func(pki.ID, kube.User) bool
	// IsRevoked reports whether a certificate chain is revoked.
	IsRevoked func([]*x509.Certificate) bool
}

// A Limiter keeps the accounts of one server. It is safe for concurrent use.
type Limiter struct {
	callers Callers
	conns   sync.Map // *conn, by the pointer that its RemoteAddr returns
	// closed pays for the undelivered data of closed sockets, which outlives their holdings.
	closed *fairshare.Pool

	// mu guards the following, and all pools, accounts, holdings and calls.
	mu      sync.Mutex
	pools   [classCount]pool
	opened  uint64 // counts holdings
	refused map[string]uint64
}

// New returns a Limiter. The caller must call Run.
func New(cfg Config, callers Callers) *Limiter {
	cfg = cfg.WithDefaults()
	cfg.MemoryMiB = cmp.Or(cfg.MemoryMiB, int(min(debug.SetMemoryLimit(-1)/2>>20, maxDefaultMiB)))
	scale := func(limit int, factor float64) float64 {
		if limit < 0 {
			return unlimited
		}
		return float64(limit) * factor
	}
	l := &Limiter{callers: callers, refused: map[string]uint64{"memory": 0, "watches": 0, "size": 0, "time": 0}}
	l.closed = fairshare.NewPool(fairshare.Cost{Bytes: closedBytes, Files: closedFiles}, 0)
	for class, s := range shares {
		rate := scale(cfg.CallsPerSecond, s.rate)
		l.pools[class] = pool{
			accounts: make(map[string]*account),
			maxBytes: max(scale(cfg.MemoryMiB<<20, s.poolMemory), 2*minAccountBytes), maxRate: scale(cfg.CallsPerSecond, s.poolRate),
			accountBytes: max(scale(cfg.MemoryMiB<<20, s.memory), minAccountBytes), accountWatches: scale(cfg.Watches, s.watches),
			accountRate: rate, minRate: scale(cfg.CallsPerSecond, s.minRate), rate: rate,
		}
	}
	return l
}

// Run adjusts the rates and closes stalled connections until ctx is done.
func (l *Limiter) Run(ctx context.Context) {
	for retry.Sleep(ctx, sweepInterval) == nil {
		for _, h := range l.settle() {
			h.inspect()
		}
	}
}

// settle ends a period in every pool, and returns the holdings to inspect.
func (l *Limiter) settle() (holdings []*Holding) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for class := Granted; class < classCount; class++ {
		for _, a := range l.pools[class].accounts {
			for h := range a.holdings {
				holdings = append(holdings, h)
			}
		}
	}
	for class := range l.pools {
		l.pools[class].settle(time.Now())
	}
	return holdings
}

// Stats is a snapshot of a Limiter.
type Stats struct {
	// Refused counts the rejected calls and closed connections, by limit.
	Refused map[string]uint64
	// Bytes is the memory that is charged now, by class.
	Bytes map[string]uint64
	// Delays counts the times that a connection had to wait, by class.
	Delays map[string]uint64
}

// Stats returns the current usage and the counters.
func (l *Limiter) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := Stats{Refused: maps.Clone(l.refused), Bytes: map[string]uint64{}, Delays: map[string]uint64{}}
	for class, p := range l.pools {
		s.Bytes[shares[class].name], s.Delays[shares[class].name] = uint64(p.bytes), p.delays
	}
	return s
}
