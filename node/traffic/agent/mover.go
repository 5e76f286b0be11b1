//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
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
	// maxFailures limits the attempts on a connection that cannot be moved.
	maxFailures = 20
	// immovableScans is the number of busy listings after which a connection counts as a stream. A
	// request and its response, however slow, account for two.
	immovableScans = 3
	// maxCallers is the number of addresses that a report names.
	maxCallers = 3
)

// passedHTTP2 names no request, because HPACK headers cannot be decoded without all earlier ones.
var passedHTTP2 = forward.Warning{
	Message: "requests on older HTTP/2 connections are missed until their callers reconnect, which they are asked to do",
	Hint:    "the pod answers them; if you need one, send it again",
}

var errMoveNeedsRoot = errors.New("the node needs root to take over an open connection, unless the port is in the workload's routedPorts")

// A mover brings the connections that bypass the routes of a port onto the routing path, in
// the ways that package takeover describes. It runs beside the driver.
type mover struct {
	cfg *Config
	pod *forward.Pod
	// routes identifies the routes that the mover serves, and rules has a copy of their rules.
	routes []*routeState
	rules  []forward.Rule
	stop   func()
	// rescan asks for a listing after connections have bypassed the port anew.
	rescan chan struct{}
	// bypassing describes the remaining connections. A change is signaled on changed.
	bypassing atomic.Pointer[string]
	changed   chan<- struct{}

	// The remaining fields belong to run. watcher is nil unless there are connections.
	watcher *takeover.Watcher
	conns   map[uint64]*oldConn // by cookie
	// moved keeps a connection that fell back to the application from being moved forever.
	moved map[netip.AddrPort]bool
}

// An oldConn is a connection that bypasses the routes.
type oldConn struct {
	steal.ExistingConn
	kind takeover.Kind
	// left is set once the mover only waits for the connection to end.
	left bool
	// requests counts the HTTP/1 requests that have passed, and failures those that were invalid or held in vain.
	requests, failures int
	// err says why the connection cannot be moved.
	err error
	// seen is the progress at the last step, and scanned that at the last listing.
	seen, scanned takeover.Progress
	// busyScans counts the consecutive listings that found progress since the last request began or
	// the mover gave up. exchanges counts the listings that found progress in both directions.
	busyScans, exchanges int
}

// isImmovable reports whether c carries traffic that the routes miss, and is not about to move.
func (c *oldConn) isImmovable() bool { return c.busyScans >= immovableScans }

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

func (d *driver) startMover(routes []*routeState) *mover {
	m := &mover{
		cfg: d.cfg, pod: d.pod, routes: routes, rescan: make(chan struct{}, 1), changed: d.reapply,
		conns: map[uint64]*oldConn{}, moved: map[netip.AddrPort]bool{},
	}
	m.bypassing.Store(new(""))
	for _, r := range routes {
		m.rules = append(m.rules, r.Rule)
	}
	stopped, stop := context.WithCancel(context.Background())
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

func (m *mover) serves(routes []*routeState) bool {
	served := make(map[*routeState]bool, len(m.routes))
	for _, r := range m.routes {
		served[r] = true
	}
	return len(routes) == len(served) && !slices.ContainsFunc(routes, func(r *routeState) bool { return !served[r] })
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// run lists the connections at growing intervals and serves them in between.
func (m *mover) run(ctx context.Context) {
	defer m.forgetAll()
	start, scans := time.Now(), 0
	for ctx.Err() == nil {
		err := m.scan()
		if err != nil {
			m.cfg.Logger.Warn("failed to list existing connections; retrying", "port", m.rules[0].Port, "err", err)
		}
		m.publish()
		if time.Since(start) > reportDelay {
			m.warn()
		}
		// No connection is left and no earlier handshake can still complete, so stop polling.
		if err == nil && len(m.conns) == 0 && time.Since(start) > handshakeGrace {
			m.forgetAll()
			select {
			case <-m.rescan:
				start, scans = time.Now(), 0
			case <-ctx.Done():
			}
			continue
		}
		m.serveFor(ctx, retry.Delay(pollInterval, maxScanInterval, scans))
		scans++
	}
}

// serveFor advances and serves the known connections until interval has passed or ctx is done.
func (m *mover) serveFor(ctx context.Context, interval time.Duration) {
	for end := time.Now().Add(interval); time.Now().Before(end) && ctx.Err() == nil; {
		for _, c := range m.conns {
			m.step(c)
		}
		m.serve(ctx)
		m.publish()
	}
}

// scan watches new connections and forgets connections that have ended.
func (m *mover) scan() error {
	listed, err := listExisting(m.pod, m.rules...)
	if err != nil {
		return err
	}
	open, keys := map[uint64]bool{}, keysOf(m.cfg.Pod, m.pod.Backend, m.rules[0].Port)
	for _, existing := range listed {
		// On the host network, the port is intercepted only at the pod's addresses.
		to := steal.TCPKey(existing.To)
		foreign := m.cfg.Pod.Net.Host && !slices.Contains(keys, to) && !slices.Contains(keys, to.Wildcard())
		if foreign || existing.Queued || m.moved[existing.From] {
			continue
		}
		open[existing.Cookie] = true
		m.scanConn(existing)
	}
	for cookie, c := range m.conns {
		if !open[cookie] {
			m.forget(c)
		}
	}
	return nil
}

// scanConn records the progress of a listed connection, and starts to watch it if it is new.
func (m *mover) scanConn(existing steal.ExistingConn) {
	c, known := m.conns[existing.Cookie]
	if !known {
		c = new(oldConn)
		m.conns[existing.Cookie] = c
	}
	c.ExistingConn = existing
	readable := false
	m.withSocket(c, func(s takeover.Socket) error {
		now, err := s.Progress()
		if err != nil {
			return err
		}
		readable = true
		if known {
			c.recordScan(now)
			return nil
		}
		c.seen, c.scanned = now, now
		return m.watch(c, s)
	})
	if !readable {
		c.busyScans++ // it may be busy; if it was only closing, the next listing lacks it
	}
}

func (m *mover) watch(c *oldConn, s takeover.Socket) (err error) {
	if m.watcher == nil {
		m.watcher, err = takeover.NewWatcher()
		if err != nil && os.Geteuid() != 0 {
			return errMoveNeedsRoot
		}
		if err != nil {
			return err
		}
	}
	m.watcher.Sample(c.Cookie)
	return m.watcher.Watch(s, c.Cookie)
}

// withSocket calls use with the socket of c, and gives up on c if either fails.
func (m *mover) withSocket(c *oldConn, use func(takeover.Socket) error) {
	fd, err := c.Dup()
	if err == nil {
		s := takeover.Socket(fd)
		defer s.Close()
		err = use(s)
	}
	switch {
	case err == nil, errors.Is(err, takeover.ErrBusy), c.err != nil:
		// A busy socket is tried again later, and only the first failure is kept.
	case errors.Is(err, os.ErrClosed):
		m.forget(c)
	default:
		m.giveUp(c, err)
	}
}

func (m *mover) giveUp(c *oldConn, err error) {
	m.cfg.Logger.Debug("failed to move existing connection", "source", c.From, "err", err)
	m.leave(c)
	c.err = err
}

// leave lets all traffic of c pass to the application.
func (m *mover) leave(c *oldConn) {
	c.left, c.busyScans = true, 0
	if m.watcher != nil {
		m.watcher.Forget(c.Cookie)
	}
}

func (m *mover) forget(c *oldConn) {
	m.leave(c)
	if m.conns[c.Cookie] == c {
		delete(m.conns, c.Cookie)
	}
}

// forgetAll leaves nothing behind in the kernel.
func (m *mover) forgetAll() {
	for _, c := range m.conns {
		m.forget(c)
		if fd, err := c.Dup(); err == nil {
			s := takeover.Socket(fd)
			// With ErrFiltered, the socket's filter is not the mover's to remove.
			if !errors.Is(c.err, takeover.ErrFiltered) {
				s.Unwatch()
			}
			s.Close()
		}
	}
	if m.watcher != nil {
		m.watcher.Close()
		m.watcher = nil
	}
}

// serve acts on the data that callers send, for pollInterval.
func (m *mover) serve(ctx context.Context) {
	deadline := time.Now().Add(pollInterval)
	if m.watcher != nil {
		if err := m.watcher.Serve(ctx, deadline, m.handle); err != nil {
			m.cfg.Logger.Warn("failed to watch existing connections; retrying", "port", m.rules[0].Port, "err", err)
		}
	}
	_ = retry.Sleep(ctx, time.Until(deadline))
}

func (m *mover) handle(e takeover.Event) {
	switch c := m.conns[e.Cookie]; {
	case c == nil || c.left:
	case e.Movable:
		m.withSocket(c, func(s takeover.Socket) error { return m.move(c, s) })
	case e.Kind == takeover.Request:
		m.recordPassed(c, e)
	default:
		c.kind = max(c.kind, e.Kind)
		if c.kind == takeover.HTTP2 {
			m.step(c)
			for _, r := range m.rules {
				m.pod.Warn(r.Target, passedHTTP2)
			}
		}
	}
}

// step tries to make the caller of a connection that is not HTTP/1 reconnect. Unlike HTTP/1
// connections, these cannot be moved.
func (m *mover) step(c *oldConn) {
	if c.left || c.kind == takeover.Request {
		return
	}
	m.watcher.Sample(c.Cookie) // the next segment may say more
	switch {
	case c.kind == takeover.HTTP2:
		m.withSocket(c, func(s takeover.Socket) error { return m.countEnded(c, endedByGoAway, s.GoAway(&c.seen)) })
	case c.kind == takeover.Opaque && m.takesPort() && m.watcher.IsAnswered(c.Cookie):
		m.withSocket(c, func(s takeover.Socket) error { return m.countEnded(c, endedByClose, s.CloseIdle()) })
	}
}

// takesPort reports whether some rule takes whole connections. No other rule would gain from
// closing a connection that is not HTTP.
func (m *mover) takesPort() bool {
	return slices.ContainsFunc(m.rules, func(r forward.Rule) bool { return !r.SharesPort() })
}

// move takes over a connection whose request is held.
func (m *mover) move(c *oldConn, s takeover.Socket) error {
	err := m.cfg.Forwarder.Adopt(m.pod, c.To, func(ln net.Listener) (net.Conn, error) { return m.watcher.Move(s, ln) })
	if m.countEnded(c, endedByMove, err) != nil {
		return err
	}
	m.pod.RecordHTTP(m.rules[0].Port)
	m.forget(c)
	m.moved[c.From] = true
	return nil
}

// recordPassed reports a request that went to the application to the rules that would have selected it.
func (m *mover) recordPassed(c *oldConn, e takeover.Event) {
	c.kind, c.busyScans = takeover.Silent, 0
	c.requests++
	if e.Head != nil {
		m.pod.RecordHTTP(m.rules[0].Port)
		if e.Head.Upgrade == nil {
			c.kind = takeover.Request // its body must not be taken for HTTP/2
		}
	}
	for _, r := range m.rules {
		if r.Filter == nil || (e.Head != nil && (r.Filter.Match(e.Head) || r.Filter.IsLink(e.Head))) {
			m.pod.RecordBypassed(r.Target, forward.BypassNotMoved, 1)
			m.watcher.Hurry(c.Cookie) // the owner is told to send it again
		}
	}
	if e.Delayed || e.Head == nil {
		c.failures++
	}
	if c.failures >= maxFailures {
		m.giveUp(c, errors.New("the start of a request cannot be found"))
	}
}

// countEnded takes the result of an attempt to move or close c, and returns it. After a success,
// it counts c and stops watching it.
func (m *mover) countEnded(c *oldConn, how string, err error) error {
	if err == nil {
		m.cfg.Metrics.existing.WithLabelValues(how).Inc()
		m.leave(c)
	}
	return err
}

// split returns the connections that are immovable and the connections that are not.
func (m *mover) split() (immovable, waiting []*oldConn) {
	for _, c := range m.conns {
		if c.isImmovable() {
			immovable = append(immovable, c)
		} else {
			waiting = append(waiting, c)
		}
	}
	return immovable, waiting
}

// publish updates the description for "trivet status". It must fit in a pod's report.
func (m *mover) publish() {
	var parts []string
	immovable, waiting := m.split()
	if len(immovable) > 0 {
		parts = append(parts, describeConns(immovable)+" (streaming or not movable)")
	}
	if len(waiting) > 0 {
		parts = append(parts, describeConns(waiting)+" (until the next request)")
	}
	if text := strings.Join(parts, " and "); *m.bypassing.Swap(&text) != text {
		signal(m.changed)
	}
}

// warn tells each owner about the connections that will not move. The messages name no pod and
// no count, so that the owner sees each of them once.
func (m *mover) warn() {
	for _, c := range m.conns {
		for _, r := range m.rules {
			switch {
			case c.isOtherProtocol() && r.ReadsRequests():
				m.pod.RecordUnreadable(r, forward.NotHTTP)
			case !c.isImmovable():
			case c.err != nil:
				m.pod.Warn(r.Target, forward.Warning{
					Message: fmt.Sprintf("requests on some older connections to port %d cannot be checked, and go to the pod",
						r.Port.Number),
					Hint: "new connections are not affected; the cause: " + c.err.Error(),
				})
			case r.Catch == nil: // a stream has no further request to catch
				m.pod.Warn(r.Target, forward.Warning{
					Message: fmt.Sprintf("some older connections to port %d are streams, such as WebSockets, and stay with the pod",
						r.Port.Number),
					Hint: "if one of them is yours, reconnect",
				})
			}
		}
	}
}

// describeConns returns text such as "2 older connections from 10.0.0.1, 10.0.0.2".
func describeConns(conns []*oldConn) string {
	var callers []string
	for _, c := range conns {
		callers = append(callers, c.From.Addr().String())
	}
	slices.Sort(callers)
	if callers = slices.Compact(callers); len(callers) > maxCallers {
		callers = append(callers[:maxCallers], "...")
	}
	return countOf(len(conns), "older connection") + " from " + strings.Join(callers, ", ")
}
