//go:build linux

package agent

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/timing/retry"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/takeover"
)

const (
	// maxScanInterval caps the time between listings of a port's connections.
	maxScanInterval = 4 * time.Second
	// reportDelay is how long connections may take to move before their owner is told.
	reportDelay = 3 * time.Second
	// immovableScans is the number of busy listings after which a connection counts as a stream. A
	// request and its response, however slow, account for two.
	immovableScans = 3
)

var errMoveNeedsRoot = errors.New("the node needs root to take over an open connection, unless the port is in the workload's routedPorts")

// A mover watches the connections that bypass the routes of a port, and brings one onto the routing
// path when a route wants its request; see package takeover. It also ends the HTTP/1 connections that a
// catch with --reconnect cannot read. It runs beside the driver.
type mover struct {
	cfg  *Config
	pod  *forward.Pod
	port forward.Port
	// start runs a loop until the driver stops.
	start func(loop func(context.Context))
	// stop leaves the sockets free for the next mover. Moves that have begun go on.
	stop func()
	// rescan asks for a listing after connections have bypassed the port anew.
	rescan chan struct{}
	// bypassing describes the remaining connections. A change is signaled on changed.
	bypassing atomic.Pointer[string]
	changed   chan<- struct{}

	mu sync.Mutex // guards the remaining fields, and those of conns
	moverOrders
	// hasNamedIdle is set once the present owners know of the idle connections.
	hasNamedIdle bool
	// watcher is nil unless there are connections. stopWatcher ends its loop.
	watcher     *takeover.Watcher
	watcherErr  error
	stopWatcher func()
	conns       map[uint64]*oldConn // by cookie
	// moved keeps a connection that fell back to the application from being moved again.
	moved map[netip.AddrPort]bool
}

// moverOrders says what a mover is to do.
type moverOrders struct {
	// owners want the requests that their rules select.
	owners []owner
	// asker gets every connection, and finds out by itself which are HTTP/2.
	asker *asker
	// dismissed has the callers whose connections are to end after their next request.
	dismissed map[netip.AddrPort]bool
}

func (o moverOrders) equal(p moverOrders) bool {
	isSame := func(a, b owner) bool { return a.Equal(b.Rule) && a.reconnect == b.reconnect }
	return slices.EqualFunc(o.owners, p.owners, isSame) && o.asker == p.asker && maps.Equal(o.dismissed, p.dismissed)
}

// list returns the connections of a port that the orders concern.
func (o moverOrders) list(pod *forward.Pod, port forward.Port) ([]steal.ExistingConn, error) {
	var rules []forward.Rule
	for _, owner := range o.owners {
		rules = append(rules, owner.Rule)
	}
	if len(rules) > 0 {
		return listExisting(pod, rules...)
	}
	conns, err := listDirect(pod, port)
	return slices.DeleteFunc(conns, func(c steal.ExistingConn) bool { return !o.dismissed[c.From] }), err
}

// An oldConn is a connection that bypasses the routes.
type oldConn struct {
	steal.ExistingConn
	kind takeover.Kind
	// watched is set if the socket has the watcher's filter.
	watched bool
	// requests counts the HTTP/1 requests that have passed.
	requests int
	// err says why the connection cannot be watched, or why its last move has failed.
	err error
	// scanned is the progress at the last listing.
	scanned takeover.Progress
	// busyScans counts the consecutive listings that found progress since the last request began.
	// exchanges counts the listings that found progress in both directions.
	busyScans, exchanges int
}

// isImmovable reports whether the routes miss the traffic of c, and will go on missing it.
func (c *oldConn) isImmovable() bool {
	return c.busyScans >= immovableScans || c.err != nil || c.kind == takeover.HTTP2 || c.isOtherProtocol()
}

// isOtherProtocol reports whether the server keeps answering something that is not HTTP.
func (c *oldConn) isOtherProtocol() bool {
	return c.kind == takeover.Opaque && c.requests == 0 && c.err == nil && c.exchanges > 1
}

// recordScan notes the progress that a listing has found.
func (c *oldConn) recordScan(now takeover.Progress) {
	if now.Sent != c.scanned.Sent && now.Received != c.scanned.Received {
		c.exchanges++
	}
	if now != c.scanned {
		c.busyScans++
	} else if !c.isImmovable() { // a stream stays one while it pauses
		c.busyScans = 0
	}
	c.scanned = now
}

// startMover returns once the connections that exist now are watched, so that a route which is
// reported to be in effect misses none of their requests.
func (d *driver) startMover(port forward.Port, orders moverOrders) *mover {
	m := &mover{
		cfg: d.cfg, pod: d.pod, port: port, moverOrders: orders, start: d.start, rescan: make(chan struct{}, 1), changed: d.reapply,
		conns: map[uint64]*oldConn{}, moved: map[netip.AddrPort]bool{},
	}
	m.bypassing.Store(new(""))
	stopped, stop := context.WithCancel(context.Background())
	m.scan()
	done := make(chan struct{})
	// A socket has room for one filter, so the next mover must not overlap with this one.
	m.stop = func() {
		stop()
		<-done
	}
	d.start(func(ctx context.Context) {
		defer close(done)
		defer context.AfterFunc(ctx, stop)()
		m.run(stopped)
	})
	return m
}

// setOrders applies to the next request.
func (m *mover) setOrders(orders moverOrders) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.equal(orders) {
		return
	}
	if orders.asker != m.asker {
		for _, c := range m.conns {
			if c.watched {
				orders.asker.add(c.From, c.Dup)
			}
		}
	}
	m.moverOrders, m.hasNamedIdle = orders, false
	m.configureLocked()
	signal(m.rescan)
}

func (m *mover) configureLocked() {
	var clues []string
	for _, o := range m.owners {
		clues = append(clues, o.Filter.Clue())
	}
	if len(m.dismissed) > 0 {
		clues = append(clues, "") // any request will do
	}
	if m.watcher != nil {
		m.watcher.SetClues(clues...)
	}
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// run lists the connections at growing intervals, and samples them in between.
func (m *mover) run(ctx context.Context) {
	defer m.forgetAll()
	start, scans := time.Now(), 0
	nextScan := start.Add(pollInterval)
	poll := time.After(pollInterval)
	for {
		select {
		case <-poll:
			m.nameOlder() // before a listing forgets those that have just reconnected
		case <-m.rescan:
			start, scans, nextScan = time.Now(), 0, time.Now()
		case <-ctx.Done():
			return
		}
		poll = time.After(pollInterval)
		if time.Now().Before(nextScan) {
			m.sampleAll()
			continue
		}
		// No connection is left and no earlier handshake can still complete, so stop polling.
		if isEmpty := m.scan(); isEmpty && time.Since(start) > handshakeGrace {
			m.forgetAll()
			poll = nil
		} else if time.Since(start) > reportDelay {
			m.warn()
		}
		scans++
		nextScan = time.Now().Add(retry.Delay(pollInterval, maxScanInterval, scans))
	}
}

// scan watches new connections and forgets connections that have ended. It reports whether none is left.
func (m *mover) scan() (isEmpty bool) {
	m.mu.Lock()
	orders := m.moverOrders
	m.mu.Unlock()
	listed, err := orders.list(m.pod, m.port)
	if err != nil {
		m.cfg.Logger.Warn("failed to list existing connections; retrying", "port", m.port, "err", err)
		return false
	}
	open, callers := map[uint64]bool{}, map[netip.AddrPort]bool{}
	for _, existing := range listed {
		if !existing.Queued && isIntercepted(m.cfg.Pod, m.pod.Backend, existing.To) {
			open[existing.Cookie], callers[existing.From] = true, true
			m.scanConn(existing)
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for cookie, c := range m.conns {
		// A listing omits the sockets that this process has open, as it has during a move.
		if !open[cookie] && !takeover.IsEstablished(c.Dup) {
			m.forgetLocked(c)
		}
	}
	maps.DeleteFunc(m.moved, func(from netip.AddrPort, _ bool) bool { return !callers[from] })
	m.publishLocked()
	return len(m.conns) == 0
}

// scanConn records the progress of a listed connection, and starts to watch it if it is new.
func (m *mover) scanConn(existing steal.ExistingConn) {
	// The search for the socket's process is slow, and held requests wait for the mutex.
	var now takeover.Progress
	fd, err := existing.Dup()
	if err == nil {
		defer takeover.Socket(fd).Close()
		now, err = takeover.Socket(fd).Progress()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	c, known := m.conns[existing.Cookie]
	switch {
	case errors.Is(err, os.ErrClosed), m.moved[existing.From]:
		return
	case known && c.watched:
		c.ExistingConn = existing
		if err == nil {
			c.recordScan(now)
		}
		return
	}
	// A connection that could not be watched is tried again, because its process may have been starting.
	c = &oldConn{ExistingConn: existing, scanned: now}
	m.conns[c.Cookie] = c
	if err == nil {
		err = m.watchLocked(c, takeover.Socket(fd))
	}
	c.watched, c.err = err == nil, err
	if err == nil {
		m.asker.add(c.From, c.Dup)
	}
}

func (m *mover) watchLocked(c *oldConn, s takeover.Socket) error {
	if m.watcher == nil && m.watcherErr == nil {
		m.watcherErr = m.startWatcherLocked()
	}
	if m.watcherErr != nil {
		return m.watcherErr
	}
	m.watcher.Sample(c.Cookie)
	return m.watcher.Watch(s, c.Cookie)
}

func (m *mover) startWatcherLocked() error {
	if os.Geteuid() != 0 {
		return errMoveNeedsRoot
	}
	w, err := takeover.NewWatcher()
	if err != nil {
		return err
	}
	stopped, stop := context.WithCancel(context.Background())
	m.watcher, m.stopWatcher = w, stop
	m.configureLocked()
	m.start(func(ctx context.Context) {
		defer w.Close()
		defer context.AfterFunc(ctx, stop)()
		if err := w.Serve(stopped, m.handle); err != nil {
			m.cfg.Logger.Error("failed to watch existing connections", "port", m.port, "err", err)
		}
	})
	return nil
}

func (m *mover) forgetLocked(c *oldConn) {
	if m.watcher != nil {
		m.watcher.Forget(c.Cookie)
	}
	if m.conns[c.Cookie] == c {
		delete(m.conns, c.Cookie)
	}
}

// forgetAll removes the filters from the sockets.
func (m *mover) forgetAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range m.conns {
		m.forgetLocked(c)
		// With ErrFiltered, the socket's filter is not the mover's to remove.
		if errors.Is(c.err, takeover.ErrFiltered) {
			continue
		}
		if fd, err := c.Dup(); err == nil {
			takeover.Socket(fd).Unwatch()
			takeover.Socket(fd).Close()
		}
	}
	if m.watcher != nil {
		m.stopWatcher()
		m.watcher = nil
	}
}

// sampleAll asks for the next segment of each connection that is not known to be HTTP/1.
func (m *mover) sampleAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range m.conns {
		if c.watched && c.kind != takeover.Request {
			m.watcher.Sample(c.Cookie)
		}
	}
	m.publishLocked()
}
