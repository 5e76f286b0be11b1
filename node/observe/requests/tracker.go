//go:build linux

package requests

import (
	"container/list"
	"strings"
	"time"
)

// Memory limits, in estimated bytes. A connection that is dropped for such a limit is picked up
// again at a later request, like a connection that is older than the Tracker.
const (
	connLimit  = 2 << 20
	totalLimit = 80 << 20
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
// It keeps about 100 MB at most. At that limit, it drops the least recently used connections.
type Tracker struct {
	emit func(*Request)
	// plain and secure hold the streams outside and inside of TLS, by Event.Conn.
	plain, secure map[uint64]*conn
	// conns holds every *conn, the most recently used first, and size is their estimated memory.
	conns list.List
	size  int

	lookups     map[lookupKey][]*lookup
	lookupCount int
	unread      map[unreadKey]*Request
	// answering holds the servers that have answered the first message of a connection.
	answering map[serverKey]bool

	// aliases has the names of each address, the latest first.
	aliases map[addressKey][]alias
	served  map[servedKey]bool

	router   router
	texts    map[string]string
	textSize int
	scratch  []byte
	input    input
}

// NewTracker returns a Tracker that calls emit for each request, from within Add and Expire.
// The Request is valid only during the call; its strings may be kept.
func NewTracker(emit func(*Request)) *Tracker {
	return &Tracker{
		emit:      emit,
		plain:     make(map[uint64]*conn),
		secure:    make(map[uint64]*conn),
		lookups:   make(map[lookupKey][]*lookup),
		unread:    make(map[unreadKey]*Request),
		answering: make(map[serverKey]bool),
		aliases:   make(map[addressKey][]alias),
		served:    make(map[servedKey]bool),
		texts:     make(map[string]string),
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
			c.endConnect(e.Time)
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

// Expire reports the requests whose end only time reveals. Call it about once a second, after
// adding the events up to now.
func (t *Tracker) Expire(now time.Duration) {
	for e := t.conns.Front(); e != nil; {
		c := e.Value.(*conn)
		e = e.Next()
		if now-c.now >= idleLimit {
			c.waiting(now, func(x *exchange) { t.reportUndecoded(x, StatusLost) })
			c.opaque.turn = turn{}
			c.close(now)
			t.remove(c)
			continue
		}
		c.expire(now)
		t.resize(c)
	}
	t.expireLookups(now)
	t.router.expire(now)
	t.expireUnread(now)
}

// Flush reports the undecodable traffic that is still being added up. Call it at the end.
func (t *Tracker) Flush(now time.Duration) {
	for e := t.conns.Front(); e != nil; e = e.Next() {
		e.Value.(*conn).flushOpaque(now)
	}
	t.expireUnread(now + unreadInterval)
}

func (t *Tracker) streams(tls bool) map[uint64]*conn {
	if tls {
		return t.secure
	}
	return t.plain
}

// open returns the stream of e, which it creates if necessary.
func (t *Tracker) open(e *Event) *conn {
	c := t.streams(e.TLS)[e.Conn]
	if c != nil {
		if e.Time-c.promoted >= promotionInterval {
			c.promoted = e.Time
			t.conns.MoveToFront(c.element)
		}
		return c
	}
	c = &conn{tracker: t, id: e.Conn, origin: origin{tls: e.TLS}}
	if socket := t.plain[e.Conn]; socket != nil {
		c.side, c.peer, c.host, c.claim.indirect = socket.side, socket.peer, socket.host, socket.claim.indirect
		// The probes have come too late for this connection.
		if e.Offset > 0 && !socket.joined {
			socket.flushOpaque(e.Time)
		}
	} else if e.Side == Client {
		c.update(t, e)
		c.findHost(false)
	}
	c.element = t.conns.PushFront(c)
	t.streams(e.TLS)[e.Conn] = c
	return c
}

func (t *Tracker) close(e *Event) {
	if c := t.streams(e.TLS)[e.Conn]; c != nil && e.Kind == Close && e.HasReverse {
		c.skipTo(e.Sent, e.Offset)
		c.skipTo(!e.Sent, e.Reverse)
		c.closeHandshake(e.Time)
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
	t.conns.Remove(c.element)
	t.size -= c.counted
}

func (t *Tracker) resize(c *conn) {
	size := c.size()
	t.size += size - c.counted
	c.counted = size
}

// account enforces the limits after c has changed.
func (t *Tracker) account(c *conn) {
	t.resize(c)
	if c.counted > connLimit {
		t.evict(c)
	}
	for t.size > totalLimit {
		t.evict(t.conns.Back().Value.(*conn))
	}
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
