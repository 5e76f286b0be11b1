//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"trivet/internal/http/http1"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/takeover"
)

// handle acts on what a caller has sent.
func (m *mover) handle(e takeover.Event) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := m.conns[e.Cookie]
	isWatched := c != nil && c.watched
	switch {
	case e.Hold != nil && isWatched && slices.ContainsFunc(m.owners, func(o owner) bool { return mayTake(o.Rule, e) }):
		m.startMoveLocked(c, e.Hold, m.cfg.Forwarder.Adopt)
	case e.Hold != nil && isWatched && m.dismissed[c.From] && e.Hold.Certain && e.Head.Upgrade == nil:
		m.startMoveLocked(c, e.Hold, m.cfg.Forwarder.Dismiss)
	case e.Hold != nil:
		e.Hold.Close()
	case !isWatched:
	case e.Kind == takeover.Request:
		m.recordPassedLocked(c, e.Head)
	case e.Kind > c.kind:
		c.kind = e.Kind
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

// A moveFunc is [forward.Forwarder.Adopt] or [forward.Forwarder.Dismiss].
type moveFunc func(context.Context, *forward.Pod, steal.ExistingConn, *takeover.Hold) error

// startMoveLocked takes over a connection whose request is held. If that fails, the request passes
// and is reported like any other.
func (m *mover) startMoveLocked(c *oldConn, hold *takeover.Hold, move moveFunc) {
	conn := c.ExistingConn
	m.start(func(ctx context.Context) {
		defer hold.Close()
		err := move(ctx, m.pod, conn, hold)
		m.mu.Lock()
		defer m.mu.Unlock()
		switch {
		case err == nil:
			m.cfg.Metrics.existing.WithLabelValues(endedByMove).Inc()
			m.pod.RecordHTTP(m.port)
			m.forgetLocked(c)
			m.moved[conn.From] = true
		case !errors.Is(err, takeover.ErrBusy) && !errors.Is(err, os.ErrClosed) && ctx.Err() == nil:
			m.noteFailedMoveLocked(c, err)
		}
	})
}

// noteFailedMoveLocked says at once why a connection has not moved, because it may be about to end.
func (m *mover) noteFailedMoveLocked(c *oldConn, err error) {
	if c.err == nil {
		m.cfg.Logger.Warn("failed to move existing connection", "source", c.From, "err", err)
	}
	if !errors.Is(err, takeover.ErrReset) {
		c.err = err
		m.warnFailedLocked(err)
		return
	}
	for _, o := range m.owners {
		m.pod.Warn(o.Target, forward.Warning{
			Message: fmt.Sprintf("a request on an older connection to port %d has failed during its takeover", m.port.Number),
			Hint:    "send it again; the cause: " + err.Error(),
		})
	}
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
	for _, o := range m.owners {
		if o.Filter == nil || (req != nil && selects(o.Rule, req)) {
			m.pod.RecordBypassed(o.Target, forward.BypassNotMoved, 1)
		}
	}
}
