package serverpool

import (
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
)

// maxUnusedTicks is for how many checks a node keeps a connection that no stream uses. That
// outlasts the retries after an election.
const maxUnusedTicks = 10

// RunOnEach keeps a stream open on each of the pool's connections until ctx is done. fn is as in [Pool.RunStream],
// but is called concurrently. Its streams neither open a connection nor keep one from being closed.
func (p *Pool) RunOnEach(ctx context.Context, name string, fn Func) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	started := make(map[*Conn]bool)
	for ctx.Err() == nil {
		conns, changed := p.listConns()
		maps.DeleteFunc(started, func(conn *Conn, _ bool) bool { return !slices.Contains(conns, conn) })
		for _, conn := range conns {
			if !started[conn] {
				started[conn] = true
				wg.Go(func() { conn.repeatStream(ctx, name, fn) })
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// repeatStream calls fn again and again until c fails or ctx is done.
func (c *Conn) repeatStream(ctx context.Context, name string, fn Func) {
	backoff := retry.Backoff{Min: rejectedMinDelay, Max: rejectedMaxDelay}
	for !c.broken() {
		err := c.serveStream(ctx, name, fn)
		// The streams of RunStream warn about whatever is wrong with a server.
		c.pool.cfg.Logger.Debug("stream disconnected", "stream", name, "server", c.Server, "err", errs.From(err))
		if backoff.Wait(ctx) != nil {
			return
		}
	}
}

// listConns returns the working connections, and a channel that is closed when there is a new one.
func (p *Pool) listConns() (conns []*Conn, changed <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range slices.Concat(p.servers, p.learned) {
		if a := s.attempt; a != nil && a.finished() && a.usable() {
			conns = append(conns, a.conn)
		}
	}
	return conns, p.changed.Next()
}

// closeUnused closes the connections that failures have left behind, so that an idle node ends up with one.
// It returns the connection that replaces current, which is usually current itself. Only run calls it, once for each tick.
func (p *Pool) closeUnused(current *Conn) *Conn {
	if !p.cfg.Heartbeats {
		return current
	}
	conns, _ := p.listConns()
	for _, conn := range conns {
		conn.unusedTicks++
		if conn.users.Load() > 0 || conn.server.hasData() {
			conn.unusedTicks = 0
		}
	}
	for _, conn := range conns {
		switch {
		case conn == current:
		case conn.unusedTicks >= maxUnusedTicks:
			conn.retire(errs.Errorf(codes.Unavailable, "the connection to server %s was no longer needed", conn))
			conn.close()
		case current.unusedTicks >= maxUnusedTicks && conn.unusedTicks == 0 && conn.serving.Load():
			return conn // the streams have moved there
		}
	}
	return current
}

// hasData reports whether s has carried tunnels, which rely on the health checks of its connection.
func (s *server) hasData() bool {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	return s.data != nil && s.data.GetState() != connectivity.Idle
}
