//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/retry"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/takeover"
)

const (
	// settleTime lets the rest of a held request arrive.
	settleTime = 10 * time.Millisecond
	// maxScanInterval caps the time between listings of a port's connections.
	maxScanInterval = 4 * time.Second
	// reportDelay is how long connections may take to move before their owner is told.
	reportDelay = 3 * time.Second
	// maxHolds limits the delays of a connection that cannot be moved. Most need two.
	maxHolds = 5
	// stuckScans is the number of busy listings after which a connection counts as a stream. A
	// request and its response, however slow, account for two.
	stuckScans = 3
	// maxCallers is the number of addresses that a report names.
	maxCallers = 3
)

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

// A stage says what a mover is waiting for on a connection.
type stage uint8

const (
	// watched: for the caller to send data, or for the moment to act on that data.
	watched stage = iota
	// held: for the moment to move a connection whose next request is held back.
	held
	// left: for the connection to end.
	left
)

// An oldConn is a connection that bypasses the routes.
type oldConn struct {
	steal.ExistingConn
	stage stage
	kind  takeover.Kind
	// holds counts the requests that were held back, and heldAt is the time of the last.
	holds  int
	heldAt time.Time
	// err says why the connection cannot be moved.
	err error
	// seen is the progress at the last step, and scanned that at the last listing.
	seen, scanned takeover.Progress
	// busyScans counts the consecutive listings that found progress since the last request began or
	// the mover gave up. exchanges counts the listings that found progress in both directions.
	busyScans, exchanges int
}

// isStuck reports whether c carries traffic that the routes miss, and is not about to move.
func (c *oldConn) isStuck() bool { return c.busyScans >= stuckScans }

// isOtherProtocol reports whether the server keeps answering something that is not HTTP.
func (c *oldConn) isOtherProtocol() bool {
	return c.kind == takeover.Opaque && c.holds == 0 && c.err == nil && c.exchanges > 1
}

// recordScan notes the progress that a listing has found.
func (c *oldConn) recordScan(now takeover.Progress) {
	if now.Sent != c.scanned.Sent && now.Received != c.scanned.Received {
		c.exchanges++
	}
	if now != c.scanned {
		c.busyScans++
	} else if !c.isStuck() {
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
	start, interval := time.Now(), pollInterval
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
				start, interval = time.Now(), pollInterval
			case <-ctx.Done():
			}
			continue
		}
		for next, end := m.poll(), time.Now().Add(interval); time.Now().Before(end) && ctx.Err() == nil; {
			m.serve(ctx, next)
			next = m.poll()
			m.publish()
		}
		interval = min(2*interval, maxScanInterval)
	}
}

// scan watches new connections and forgets connections that have ended.
func (m *mover) scan() error {
	listed, err := listExisting(m.pod, m.rules...)
	if err != nil {
		return err
	}
	open := map[uint64]bool{}
	for _, existing := range listed {
		// On the host network, the port is intercepted only at the pod's address.
		foreign := m.cfg.Pod.Net.Host && existing.To.Addr() != m.cfg.Pod.IP
		if foreign || existing.Queued || m.moved[existing.From] {
			continue
		}
		open[existing.Cookie] = true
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
	for cookie, c := range m.conns {
		if !open[cookie] {
			m.forget(c)
		}
	}
	return nil
}

func (m *mover) watch(c *oldConn, s takeover.Socket) (err error) {
	if m.watcher == nil {
		m.watcher, err = takeover.NewWatcher()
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
	case errors.Is(err, os.ErrClosed):
		m.forget(c)
	default:
		m.cfg.Logger.Debug("failed to move existing connection", "source", c.From, "err", err)
		m.leave(c)
		c.err = err
	}
}

// leave lets all traffic of c pass to the application.
func (m *mover) leave(c *oldConn) {
	c.stage, c.busyScans = left, 0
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

// serve acts on the data that callers send, until deadline or until a held request has settled.
func (m *mover) serve(ctx context.Context, deadline time.Time) {
	if m.watcher == nil {
		_ = retry.Sleep(ctx, time.Until(deadline))
		return
	}
	defer context.AfterFunc(ctx, m.watcher.Interrupt)()
	for time.Now().Before(deadline) {
		cookie, kind, err := m.watcher.Next(deadline)
		switch c := m.conns[cookie]; {
		case errors.Is(err, os.ErrDeadlineExceeded):
			// The wait is rounded down to milliseconds, so the loop decides.
		case err != nil:
			return
		case c == nil || c.stage == left:
		case kind == takeover.Request:
			c.stage, c.kind, c.heldAt, c.busyScans = held, takeover.Silent, time.Now(), 0
			c.holds++
			deadline = earlier(deadline, c.heldAt.Add(settleTime))
		default:
			c.kind = max(c.kind, kind)
			if c.kind == takeover.HTTP2 {
				m.step(c)
			}
		}
	}
}

// poll steps all connections and returns when to do so again.
func (m *mover) poll() time.Time {
	wait := pollInterval
	for _, c := range m.conns {
		m.step(c)
		if c.stage == held {
			wait = settleTime
		}
	}
	return time.Now().Add(wait)
}

func earlier(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}

// step does the next thing that c is ready for.
func (m *mover) step(c *oldConn) {
	switch {
	case c.stage == left, c.stage == held && time.Since(c.heldAt) < settleTime:
	case c.stage == held:
		m.withSocket(c, func(s takeover.Socket) error { return m.move(c, s) })
	case c.kind == takeover.Silent:
	case c.kind == takeover.HTTP2:
		m.watcher.Sample(c.Cookie)
		m.withSocket(c, func(s takeover.Socket) error { return m.countEnded(c, endedByGoAway, s.GoAway(&c.seen)) })
	case c.kind == takeover.Opaque && m.takesPort():
		m.watcher.Sample(c.Cookie)
		if m.watcher.IsAnswered(c.Cookie) {
			m.withSocket(c, func(s takeover.Socket) error { return m.countEnded(c, endedByClose, s.CloseIdle()) })
		}
	default:
		m.watcher.Sample(c.Cookie) // the next segment may say more
	}
}

// takesPort reports whether some rule takes whole connections. No other rule would gain from
// closing a connection that is not HTTP.
func (m *mover) takesPort() bool {
	return slices.ContainsFunc(m.rules, func(r forward.Rule) bool { return !r.SharesPort() })
}

// move takes over a connection whose request is held, or lets the request pass.
//
// Text in a body can pose as a request. If it went to the application on a new connection, it
// would have bypassed the caller's checks. So a doubtful request stays on its connection,
// unless an intercept takes it from the application anyway.
func (m *mover) move(c *oldConn, s takeover.Socket) error {
	req, certain := m.watcher.Held(s, c.Cookie)
	if req != nil {
		m.pod.RecordHTTP(m.rules[0].Port)
	}
	matching := m.match(req)
	diverted := req != nil && slices.ContainsFunc(matching, func(r forward.Rule) bool { return !r.Wiretap })
	taken := diverted || m.takesPort()
	movable := (certain || taken) && m.watcher.IsHolding(c.Cookie)
	if !movable {
		for _, r := range matching {
			m.pod.RecordBypassed(r.Target, forward.BypassNotMoved, 1)
		}
		return m.release(c, s, req)
	}
	if err := m.countEnded(c, endedByMove, m.cfg.Forwarder.Adopt(m.pod, c.To, s, certain)); err != nil {
		return err
	}
	m.forget(c)
	m.moved[c.From] = true
	return nil
}

// match returns the rules that are known to select req, which is nil if its head is unknown.
func (m *mover) match(req *http1.Request) []forward.Rule {
	return slices.DeleteFunc(slices.Clone(m.rules), func(r forward.Rule) bool {
		return r.Filter != nil && (req == nil || !r.Filter.Match(req))
	})
}

// release lets a held request pass to the application. req is nil if its head is unknown.
func (m *mover) release(c *oldConn, s takeover.Socket, req *http1.Request) error {
	if c.holds >= maxHolds {
		return errors.New("the start of a request cannot be found")
	}
	c.stage = watched
	if req != nil && req.Upgrade == nil {
		c.kind = takeover.Request // its body must not be taken for HTTP/2
	}
	return m.watcher.Release(s, c.Cookie)
}

// countEnded records the result of an attempt to end c's time with the application.
func (m *mover) countEnded(c *oldConn, how string, err error) error {
	if err == nil {
		m.cfg.Metrics.existing.WithLabelValues(how).Inc()
		m.leave(c)
	}
	return err
}

// split returns the connections that are stuck and the connections that are not.
func (m *mover) split() (stuck, waiting []*oldConn) {
	for _, c := range m.conns {
		if c.isStuck() {
			stuck = append(stuck, c)
		} else {
			waiting = append(waiting, c)
		}
	}
	return stuck, waiting
}

// publish updates the description for "trivet status". It must fit in a pod's report.
func (m *mover) publish() {
	var parts []string
	stuck, waiting := m.split()
	if len(stuck) > 0 {
		parts = append(parts, describeConns(stuck)+" (streaming or not movable)")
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
			case !c.isStuck():
			case c.err != nil:
				m.pod.Warn(r.Target, forward.Warning{
					Message: fmt.Sprintf("requests on some older connections to port %d cannot be checked, and go to the pod", r.Port.Number),
					Hint:    "new connections are not affected; the cause: " + c.err.Error(),
				})
			case r.Catch == nil: // a stream has no further request to catch
				m.pod.Warn(r.Target, forward.Warning{
					Message: fmt.Sprintf("some older connections to port %d are streams, such as WebSockets, and stay with the pod", r.Port.Number),
					Hint:    "if one of them is yours, reconnect",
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
