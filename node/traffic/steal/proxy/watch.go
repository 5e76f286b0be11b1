//go:build linux

package proxy

import (
	"bytes"
	"context"
	"net"
	"net/netip"
	"sync"
	"time"

	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/sniff"
	"trivet/node/traffic/steal"
)

// maxQueuedBytes bounds the copies that wait in a Watch, each of which counts as eventBytes more than its data.
const maxQueuedBytes, eventBytes = 32 << 20, 256

// A Watch gives copies of a port's connections to a [sniff.Handler], as a [sniff.Capture] does with
// the kernel's. No connection waits for it: a copy that finds its queue full becomes a gap.
type Watch struct {
	backend *Backend
	port    uint16
	ready   chan struct{}
	// open holds the accepted connections by caller. It belongs to the goroutine of Run.
	open map[netip.AddrPort]*watched

	mu      sync.Mutex // guards the remaining fields
	events  []event
	bytes   int
	dropped uint64
}

// A watched is the state of a connection in one Watch.
type watched struct {
	sniff.Conn
	watch *Watch
	tee   *tee
	// missed holds the bytes of each direction that were dropped since the last event, and queued is
	// set by the first event. The Watch's mu guards both.
	missed [2]int
	queued bool
	// These belong to the goroutine of Run. stream is nil if the Handler ignores the connection.
	accepted bool
	stream   sniff.Stream
}

// An event is data if it has any, and otherwise the end of a direction or of the connection.
type event struct {
	conn *watched
	sniff.Segment
	missed        [2]int
	reset, closed bool
}

// Watch starts copying the connections to port, including the open ones. The caller must close the
// result before it watches the port again.
func (p *Backend) Watch(port uint16) *Watch {
	w := &Watch{backend: p, port: port, ready: make(chan struct{}, 1), open: map[netip.AddrPort]*watched{}}
	p.watches.Store(port, w)
	return w
}

// Close stops copying.
func (w *Watch) Close() {
	w.backend.watches.CompareAndDelete(w.port, w)
	w.take()
}

// push queues e, or drops its data.
func (w *Watch) push(e event) {
	w.mu.Lock()
	defer w.mu.Unlock()
	c, size := e.conn, len(e.Data)+eventBytes
	switch {
	case len(e.Data) == 0 && !c.queued:
		return // this keeps the events that are never dropped in proportion to the others
	case len(e.Data) > 0 && w.bytes+size > maxQueuedBytes:
		c.missed[e.Direction] += len(e.Data)
		w.dropped++
		return
	}
	e.Data, e.missed = bytes.Clone(e.Data), c.missed
	c.missed, c.queued = [2]int{}, true
	w.events, w.bytes = append(w.events, e), w.bytes+size
	select {
	case w.ready <- struct{}{}:
	default:
	}
}

func (w *Watch) take() (events []event, dropped uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	events, dropped = w.events, w.dropped
	w.events, w.bytes, w.dropped = nil, 0, 0
	return events, dropped
}

// Run passes the copies to h until ctx is done, and then closes all Streams.
func (w *Watch) Run(ctx context.Context, h sniff.Handler) error {
	ticker := time.NewTicker(sniff.AdvanceInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		select {
		case <-w.ready:
		case <-ticker.C:
		case <-ctx.Done():
		}
		now := time.Now().Round(0)
		events, dropped := w.take()
		for _, e := range events {
			w.deliver(h, e)
		}
		h.Advance(sniff.Progress{Time: now, Drained: true, Dropped: dropped})
	}
	for _, c := range w.open {
		w.deliver(h, event{conn: c, closed: true})
	}
	return nil
}

func (w *Watch) deliver(h sniff.Handler, e event) {
	c := e.conn
	if !c.accepted {
		c.accepted, w.open[c.Caller] = true, c
		c.stream = h.Accept(c.Conn)
	}
	if e.closed && w.open[c.Caller] == c {
		delete(w.open, c.Caller)
	}
	if c.stream == nil {
		return
	}
	for d, n := range e.missed {
		if n > 0 {
			c.stream.Gap(sniff.Direction(d), n)
		}
	}
	switch {
	case len(e.Data) > 0:
		c.stream.Data(e.Segment)
	case e.closed:
		c.stream.Close()
		c.stream = nil
	default:
		c.stream.End(e.Direction, e.reset, e.Time)
	}
}

// Inspect returns the application's socket for a connection or, if that is not at hand, the proxy's.
// It must be called by the Handler.
func (w *Watch) Inspect(conn sniff.Conn) (sockdiag.Socket, error) {
	c := w.open[conn.Caller]
	if c == nil {
		return sockdiag.Socket{}, net.ErrClosed
	}
	if app := c.tee.app; app != nil {
		if s, err := sockdiag.Lookup(nil, steal.SourceAddr(app), steal.OriginalDst(app)); err == nil {
			return s, nil
		}
	}
	return sockdiag.Lookup(nil, steal.OriginalDst(c.tee.Conn), c.Caller)
}
