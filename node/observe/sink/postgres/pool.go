package postgres

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"trivet/internal/rows/pgdb"
)

const (
	// maxConnections applies to each node.
	maxConnections = 2
	idleTimeout    = 30 * time.Second
)

// A conn is a connection of a pool.
type conn struct {
	*pgconn.PgConn
	released time.Time
}

func (c *conn) exec(ctx context.Context, sql string) error { return c.Exec(ctx, sql).Close() }

// A pool shares a few connections between modules. It is safe for concurrent use.
type pool struct {
	settings pgdb.Settings
	// Semaphores. Failing modules can never occupy all connections.
	slots, retrySlots chan struct{}

	mu   sync.Mutex
	idle []*conn // guarded by mu; oldest first
}

func newPool(settings pgdb.Settings) *pool {
	return &pool{settings: settings, slots: make(chan struct{}, maxConnections), retrySlots: make(chan struct{}, maxConnections-1)}
}

// do calls use with a connection. The timeout starts once a slot is free. If use
// fails, the connection is closed, which ends its transaction.
func (p *pool) do(ctx context.Context, retry bool, timeout time.Duration, use func(context.Context, *conn) error) error {
	semaphores := []chan struct{}{p.slots}
	if retry {
		semaphores = []chan struct{}{p.retrySlots, p.slots}
	}
	for _, semaphore := range semaphores {
		select {
		case semaphore <- struct{}{}:
			defer func() { <-semaphore }()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := p.get(ctx)
	if err != nil {
		return err
	}
	if err := use(ctx, c); err != nil {
		pgdb.Close(c.PgConn)
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return fmt.Errorf("no response within %s: %w", timeout, err)
		}
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	c.released, p.idle = time.Now(), append(p.idle, c)
	return nil
}

// get prefers the most recently used connection, so that a second one can expire.
func (p *pool) get(ctx context.Context) (*conn, error) {
	p.mu.Lock()
	if n := len(p.idle); n > 0 {
		defer p.mu.Unlock()
		c := p.idle[n-1]
		p.idle = p.idle[:n-1]
		return c, nil
	}
	p.mu.Unlock()
	pg, err := p.settings.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &conn{PgConn: pg}, nil
}

func (p *pool) closeIdle(age time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(p.idle) > 0 && time.Since(p.idle[0].released) >= age {
		pgdb.Close(p.idle[0].PgConn)
		p.idle[0], p.idle = nil, p.idle[1:]
	}
}
