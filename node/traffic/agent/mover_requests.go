//go:build linux

package agent

import (
	"context"
	"errors"
	"os"
	"slices"

	"trivet/internal/http/http1"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/takeover"
)

// passedHTTP2 names no request, because HPACK headers cannot be decoded without all earlier ones.
var passedHTTP2 = forward.Warning{
	Message: "requests on older HTTP/2 connections are missed until their callers reconnect",
	Hint:    "the pod answers them; " + forward.ReconnectHint,
}

// handle acts on what a caller has sent.
func (m *mover) handle(e takeover.Event) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := m.conns[e.Cookie]
	isWatched := c != nil && c.watched
	switch {
	case e.Hold != nil && isWatched && slices.ContainsFunc(m.rules, func(r forward.Rule) bool { return mayTake(r, e) }):
		m.startMoveLocked(c, e.Hold)
	case e.Hold != nil:
		e.Hold.Close()
	case !isWatched:
	case e.Kind == takeover.Request:
		m.recordPassedLocked(c, e.Head)
	case e.Kind > c.kind:
		c.kind = e.Kind
		if c.kind == takeover.HTTP2 {
			for _, r := range m.rules {
				m.pod.Warn(r.Target, passedHTTP2)
			}
		}
	}
}

func selects(r forward.Rule, req *http1.Request) bool {
	return r.Filter.Match(req) || r.Filter.IsLink(req)
}

// mayTake reports whether a held request is for r. Bytes that only look like a request belong to the
// owner of r in any case if they have the owner's key, or if the whole port does.
func mayTake(r forward.Rule, e takeover.Event) bool {
	return selects(r, e.Head) && (e.Hold.Certain || r.Filter == nil || r.Filter.HasKey())
}

// startMoveLocked takes over a connection whose request is held. If that fails, the request passes
// and is reported like any other.
func (m *mover) startMoveLocked(c *oldConn, hold *takeover.Hold) {
	conn := c.ExistingConn
	m.start(func(ctx context.Context) {
		defer hold.Close()
		err := m.cfg.Forwarder.Adopt(ctx, m.pod, conn, hold)
		m.mu.Lock()
		defer m.mu.Unlock()
		switch {
		case err == nil:
			m.cfg.Metrics.existing.WithLabelValues(endedByMove).Inc()
			m.pod.RecordHTTP(m.port)
			m.forgetLocked(c)
			m.moved[conn.From] = true
		case !errors.Is(err, takeover.ErrBusy) && !errors.Is(err, os.ErrClosed):
			m.cfg.Logger.Debug("failed to move existing connection", "source", conn.From, "err", err)
			c.err = err
		}
	})
}

// recordPassedLocked reports a request that went to the application to the rules that would have selected it.
// req is nil if it is invalid.
func (m *mover) recordPassedLocked(c *oldConn, req *http1.Request) {
	if c.requests == 0 && req != nil {
		m.pod.RecordHTTP(m.port)
	}
	c.kind, c.busyScans = takeover.Silent, 0
	c.requests++
	if req != nil && req.Upgrade == nil {
		c.kind = takeover.Request // its body must not be taken for another protocol
	}
	for _, r := range m.rules {
		if r.Filter == nil || (req != nil && selects(r, req)) {
			m.pod.RecordBypassed(r.Target, forward.BypassNotMoved, 1)
		}
	}
}
