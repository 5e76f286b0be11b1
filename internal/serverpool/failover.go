package serverpool

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/retry"
)

// stableAfter is how long a connection or stream must last to reset its backoff.
const stableAfter = time.Second

// An outage is a period in which no server is reachable.
type outage struct {
	since    time.Time
	err      *errs.Error
	rejected bool // every handshake was rejected, so waiting will not help
}

// run maintains p.current until the pool is closed.
func (p *Pool) run() {
	var backoff retry.Backoff
	var last *server
	for p.ctx.Err() == nil {
		conn, failures := p.connectAny(last)
		if conn == nil {
			p.recordOutage(failures)
		} else {
			last = conn.server
			start := time.Now()
			p.useAsCurrent(conn)
			if time.Since(start) > stableAfter {
				backoff.Reset()
				continue
			}
		}
		if backoff.Wait(p.ctx) != nil {
			return
		}
	}
}

// connectAny tries each server once, starting after last. It settles for an
// unhealthy server only if no healthy one is reachable. If it returns nil, it
// also returns one error per server.
func (p *Pool) connectAny(last *server) (*Conn, []error) {
	var fallback *Conn
	var failures []error
	for _, s := range p.rotation(last) {
		conn, err := s.connect(p.ctx)
		switch {
		case err != nil:
			failures = append(failures, fmt.Errorf("%s: %w", s.addr, err))
		case conn.serving.Load():
			return conn, nil
		case fallback == nil:
			fallback = conn
		}
	}
	return fallback, failures
}

// useAsCurrent makes conn the current connection and returns when it is retired.
func (p *Pool) useAsCurrent(conn *Conn) {
	logger := p.cfg.Logger.With("server", conn.Server, "address", conn.Address)
	logger.Info("connected to server")
	p.update(func() { p.current, p.outage = conn, nil })
	ticker := time.NewTicker(p.cfg.PingAfter)
	defer ticker.Stop()
	for {
		select {
		case <-conn.Retired():
			if p.ctx.Err() == nil {
				p.failovers.Add(1)
				logger.Warn("server connection lost; failing over", "err", conn.Cause())
			}
			return
		case <-ticker.C:
		}
		if conn.serving.Load() {
			continue
		}
		if other, _ := p.connectAny(conn.server); other != nil && other != conn && other.serving.Load() {
			conn.retire(errs.New(codes.Unavailable, ReasonNotServing, "server %s is not serving", conn))
		}
	}
}

// recordOutage publishes the result of a round in which every dial failed.
func (p *Pool) recordOutage(failures []error) {
	if p.ctx.Err() != nil {
		return
	}
	next := newOutage(failures)
	var prev *outage
	p.update(func() {
		if prev = p.outage; prev != nil {
			next.since = prev.since
		}
		p.outage = next
	})
	if prev == nil || prev.err.Reason != next.err.Reason {
		p.cfg.Logger.Warn("manager unreachable; retrying", "err", next.err)
	}
}

// newOutage summarizes the dial errors of all servers.
func newOutage(failures []error) *outage {
	o := &outage{since: time.Now(), rejected: true}
	var messages []string
	var hint string
	for _, err := range failures {
		o.rejected = o.rejected && isHandshakeRejection(err)
		messages = append(messages, err.Error())
		hint = cmp.Or(hint, errs.From(err).Hint)
	}
	if o.rejected {
		first := errs.From(failures[0])
		o.err = errs.New(first.Code, first.Reason, "connect to %w", failures[0]).WithHint("%s", first.Hint)
		return o
	}
	o.err = errs.New(codes.Unavailable, ReasonNoServer, "no server can be reached: %s", strings.Join(messages, "; ")).
		WithHint("%s", cmp.Or(hint, "check that the servers are running and that the addresses are correct (trivet context show)"))
	return o
}

// isHandshakeRejection reports whether one side rejected the other's
// certificate or protocol.
func isHandshakeRejection(err error) bool {
	e := errs.From(err)
	return e.Code == codes.Unauthenticated || e.Code == codes.PermissionDenied || e.Reason == pki.ReasonProtocol
}
