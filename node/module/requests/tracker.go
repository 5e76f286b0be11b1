//go:build linux

package requests

import (
	"container/list"
	"math"
	"strings"
	"time"
)

// Deadline is how long a request may wait in silence before it is reported as [Unanswered].
// An answer that comes later is not reported.
const Deadline = 10 * time.Second

// Memory limits, in estimated bytes. A connection that is dropped for one of them is picked up
// again at a later request, like one that is older than the Tracker.
const (
	connLimit  = 2 << 20
	groupLimit = 32 << 20
	totalLimit = 96 << 20
	textLimit  = 1 << 20

	// entrySize stands for a small structure and its place in a map.
	entrySize = 512
)

// idleLimit is when a silent connection is forgotten, because its Close may have been lost.
const idleLimit = 2 * time.Hour

// promotionInterval is the precision of the order of use. Keeping it exact would touch the
// memory of three other connections at each event.
const promotionInterval = 10 * time.Millisecond

// A Tracker follows connections and reports their requests. It is not safe for concurrent use.
//
// It keeps about 100 MB at most. At that limit, the owner that holds the most gives up its
// least recently used connections, and then whatever else it holds.
type Tracker struct {
	emit func(*Request)
	// plain and secure hold the streams outside and inside of TLS, by Event.Conn.
	plain, secure map[uint64]*conn
	groups        map[uint64]*group
	size          int

	texts    map[string]string
	textSize int
	scratch  []byte
	input    input
}

// A group is the state of one owner; see [Event].
type group struct {
	size        int
	conns       list.List // of *conn, the most recently used first
	lookups     table[lookupKey, []*lookup]
	lookupCount int
	unread      table[unreadKey, *Request]
	// tableSize is the part of size that is charged for lookups and unread themselves.
	tableSize int
}

// NewTracker returns a Tracker that calls emit for each request, from within Add and Expire.
// The Request is valid only during the call; its strings may be kept.
func NewTracker(emit func(*Request)) *Tracker {
	return &Tracker{
		emit:   emit,
		plain:  make(map[uint64]*conn),
		secure: make(map[uint64]*conn),
		groups: make(map[uint64]*group),
		texts:  make(map[string]string),
	}
}

// Add processes an event, which it does not keep, and returns the advice for its stream.
func (t *Tracker) Add(e *Event) Advice {
	switch e.Kind {
	case Datagram:
		t.addDatagram(e)
	case Refused:
		o := origin{side: e.Side}
		o.update(t, e)
		t.reportUndecoded(&exchange{Request: o.newRequest("unknown", e.Time)}, StatusConnections)
	case Close:
		t.close(e)
	case ConnectStarted:
		t.close(e) // a socket can connect again
		c := t.open(e)
		c.startConnect(e)
		t.account(c)
	case ConnectSucceeded:
		if c := t.plain[e.Conn]; c != nil {
			c.connect = nil
		}
	case ConnectFailed:
		c := t.open(e)
		c.failConnect(e)
		t.remove(c)
	case Data:
		c := t.open(e)
		c.add(e)
		t.account(c)
		return c.advice
	}
	return CapturePrefix
}

// Expire reports the requests that have waited too long. Call it about once a second, after
// adding the events up to now.
func (t *Tracker) Expire(now time.Duration) {
	for id, g := range t.groups {
		for e := g.conns.Front(); e != nil; {
			c := e.Value.(*conn)
			e = e.Next()
			if now-c.now >= idleLimit {
				c.close(now)
				t.remove(c)
				continue
			}
			c.expire(now)
			t.resize(c)
		}
		t.expireLookups(g, now)
		t.expireUnread(g, now)
		t.resizeTables(g)
		if g.size == entrySize {
			t.size -= entrySize
			delete(t.groups, id)
		}
	}
}

// Flush reports the undecodable traffic that is still being added up. Call it at the end.
func (t *Tracker) Flush(now time.Duration) {
	for _, g := range t.groups {
		for e := g.conns.Front(); e != nil; e = e.Next() {
			e.Value.(*conn).flushOpaque(now)
		}
		t.expireUnread(g, now+unreadInterval)
	}
}

func (t *Tracker) streams(tls bool) map[uint64]*conn {
	if tls {
		return t.secure
	}
	return t.plain
}

func (t *Tracker) group(owner uint64) *group {
	g := t.groups[owner]
	if g == nil {
		g = new(group)
		t.groups[owner] = g
		t.charge(g, entrySize)
	}
	return g
}

// open returns the stream of e, which it creates if necessary.
func (t *Tracker) open(e *Event) *conn {
	c := t.streams(e.TLS)[e.Conn]
	if c != nil {
		if e.Time-c.promoted >= promotionInterval {
			c.promoted = e.Time
			c.group.conns.MoveToFront(c.element)
		}
		return c
	}
	c = &conn{tracker: t, id: e.Conn, group: t.group(e.owner()), origin: origin{tls: e.TLS}}
	if socket := t.plain[e.Conn]; socket != nil {
		c.side, c.peer = socket.side, socket.peer
		// The probes have come too late for this connection.
		if e.Offset > 0 && !socket.joined {
			socket.flushOpaque(e.Time)
		}
	}
	c.element = c.group.conns.PushFront(c)
	t.streams(e.TLS)[e.Conn] = c
	return c
}

func (t *Tracker) close(e *Event) {
	if c := t.streams(e.TLS)[e.Conn]; c != nil && e.Kind == Close && e.HasReverse {
		c.skipTo(e.Sent, e.Offset)
		c.skipTo(!e.Sent, e.Reverse)
	}
	// The ciphertext goes first, because it is reported only if there is no plaintext.
	for _, c := range [...]*conn{t.plain[e.Conn], t.secure[e.Conn]} {
		if c != nil {
			c.close(e.Time)
			t.remove(c)
		}
	}
}

func (t *Tracker) remove(c *conn) {
	delete(t.streams(c.tls), c.id)
	c.group.conns.Remove(c.element)
	t.charge(c.group, -c.charged)
}

func (t *Tracker) charge(g *group, n int) {
	g.size += n
	t.size += n
}

func (t *Tracker) resize(c *conn) {
	size := c.size()
	t.charge(c.group, size-c.charged)
	c.charged = size
}

// resizeTables charges g for its tables, and frees those that are empty.
func (t *Tracker) resizeTables(g *group) {
	g.lookups.freeIfEmpty()
	g.unread.freeIfEmpty()
	size := g.lookups.size() + g.unread.size()
	t.charge(g, size-g.tableSize)
	g.tableSize = size
}

// account enforces the limits after c has changed.
func (t *Tracker) account(c *conn) {
	t.resize(c)
	if c.charged > connLimit {
		t.evict(c)
	}
	t.makeRoom(c.group, 0)
}

// makeRoom drops state until g can grow by n bytes, and reports whether it can.
func (t *Tracker) makeRoom(g *group, n int) bool {
	for g.size+n > groupLimit || t.size+n > totalLimit {
		victim := g
		if g.size+n <= groupLimit {
			for _, other := range t.groups {
				if other.size > victim.size {
					victim = other
				}
			}
		}
		before := victim.size
		if oldest := victim.conns.Back(); oldest != nil {
			t.evict(oldest.Value.(*conn))
			continue
		}
		t.evictEntries(victim)
		if victim.size == before {
			return false
		}
	}
	return true
}

// evictEntries drops the lookups of one name or, if g has none, reports its undecodable traffic early.
func (t *Tracker) evictEntries(g *group) {
	defer t.resizeTables(g)
	for key := range g.lookups.entries {
		t.removeLookups(g, key, func(l *lookup) bool {
			t.reportUndecoded(&l.exchange, StatusMemory)
			return true
		})
		return
	}
	t.expireUnread(g, math.MaxInt64)
}

func (t *Tracker) evict(c *conn) {
	if c.connect != nil {
		t.reportUndecoded(c.connect, StatusMemory)
	}
	if c.decoder != nil {
		c.decoder.abandon(StatusMemory)
	}
	t.remove(c)
}

// intern returns b as valid UTF-8, without allocating if it was seen lately.
func (t *Tracker) intern(b []byte) string {
	if s, ok := t.texts[string(b)]; ok {
		return s
	}
	if t.textSize > textLimit {
		clear(t.texts)
		t.textSize = 0
	}
	key := string(b)
	s := strings.ToValidUTF8(key, "?")
	t.texts[key] = s
	t.textSize += len(b) + 64
	return s
}
