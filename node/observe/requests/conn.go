//go:build linux

package requests

import (
	"bytes"
	"container/list"
	"slices"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A decoder follows the protocol of one connection.
type decoder interface {
	// decode consumes in, except that it stops before a response to a request that it has not
	// seen, on the client's side.
	decode(dir direction, in *input)
	// acceptsEarly reports whether such a response can belong to a request that is seen later.
	acceptsEarly() bool
	// lose declares that bytes are missing before the next input.
	lose(dir direction)
	expire(now time.Duration)
	// waiting visits the requests whose response is due, and for which nothing has moved since the given time.
	waiting(since time.Duration, visit func(*exchange))
	close(now time.Duration)
	// abandon reports the open requests as undecoded.
	abandon(why string)
	// size estimates the memory in bytes, in constant time.
	size() int
}

// protocols lists how to recognize a request at the start of an event, and its decoder.
var protocols = []struct {
	match func(data []byte) bool
	open  func(c *conn) decoder
}{
	{startsHTTP2, newHTTP2},
	{startsHTTP1, newHTTP1},
	{startsPostgres, newPostgres},
	{startsMySQL, newMySQL},
	{startsRedis, newRedis},
	{startsFastCGI, newFastCGI},
}

// A client's thread can read a response before the write of the request returns in another.
// These are the limits for holding such a response back.
const (
	earlyTime  = time.Second
	earlyBytes = 256 << 10
)

// A conn is a TCP connection, or the plaintext inside one.
type conn struct {
	tracker *Tracker
	id      uint64
	element *list.Element
	// counted is the part of the size of the Tracker that is due to this conn.
	counted int
	// promoted is when element last moved to the front.
	promoted time.Duration

	origin
	claim claim
	// now is the time of the latest event.
	now            time.Duration
	sent, received position
	// joined is set if requests may have been sent before the first event.
	joined bool
	advice Advice

	connect *exchange // a connect or TLS handshake in progress
	decoder decoder   // nil while the protocol is unknown
	opaque  opaque

	early     []heldInput
	earlySize int
}

// A heldInput is an early response. Its size stays the same while it is consumed.
type heldInput struct {
	input
	size int
}

// A position is the offset that the next event of a direction should have.
type position struct {
	offset uint64
	known  bool
}

func (c *conn) size() int {
	size := 3*entrySize + c.earlySize + cap(c.early)*int(unsafe.Sizeof(heldInput{}))
	size += cap(c.opaque.timed) * int(unsafe.Sizeof(turnGroup{}))
	if c.decoder != nil {
		size += c.decoder.size()
	}
	return size
}

func (c *conn) startConnect(e *Event) {
	c.update(c.tracker, e)
	c.now, c.side = e.Time, Client
	c.connect = &exchange{Request: c.newRequest("tcp", e.Time)}
	c.connect.Operation = "connect"
}

func (c *conn) failConnect(e *Event) {
	if c.connect == nil {
		c.startConnect(e)
	}
	c.connect.fail(unix.ErrnoName(e.Errno))
	c.tracker.report(c.connect, e.Time)
}

// endConnect ends a connect or handshake that has succeeded. It gets a row if it could be seen waiting.
func (c *conn) endConnect(now time.Duration) {
	if c.connect != nil && now-c.connect.Time >= minWait {
		if c.connect.Protocol == "tls" {
			c.setEnd(&c.connect.Request, now)
		}
		c.connect.succeed()
		c.tracker.report(c.connect, now)
	}
	c.connect = nil
}

func (c *conn) add(e *Event) {
	c.now = e.Time
	if e.Size <= 0 {
		return
	}
	c.update(c.tracker, e)
	if c.connect != nil && c.connect.Protocol == "tcp" {
		c.connect = nil // its end was lost
	} else if c.connect != nil && !e.Sent {
		c.endConnect(e.Time)
	}

	if e.HasReverse {
		c.skipTo(!e.Sent, e.Reverse)
	}
	c.skipTo(e.Sent, e.Offset)
	at := c.position(e.Sent)
	if e.Offset < at.offset {
		return // another thread's later bytes came first, so these have been counted as missing
	}
	at.offset += uint64(e.Size)

	in := &c.tracker.input
	*in = input{data: e.Data[:min(len(e.Data), e.Size)], time: e.Time}
	in.unseen = e.Size - len(in.data)
	if e.Offset == 0 && !c.tls && isClientHello(in.data) {
		c.claimHost(serverName(in.data), false)
	}
	if c.decoder == nil && !c.detect(e, in) {
		return
	}
	if e.Sent == (c.side == Client) {
		c.addRequest(in)
	} else {
		c.addResponse(in)
	}
}

func (c *conn) position(sent bool) *position {
	if sent {
		return &c.sent
	}
	return &c.received
}

// skipTo declares that a direction has reached an offset, and accounts for the missing bytes.
func (c *conn) skipTo(sent bool, offset uint64) {
	at := c.position(sent)
	switch {
	case !at.known:
		c.joined = c.joined || offset != 0
	case offset <= at.offset:
		return
	case c.decoder == nil:
		c.opaque.probe.n = 0
		if h := c.opaque.handshake; h != nil && !h.failed && c.isRequest(sent) {
			c.opaque.handshake = nil // the missing bytes may have finished it
		}
		c.opaque.count(sent, offset-at.offset, c.now)
		c.opaque.turn.skip(c.isRequest(sent), offset-at.offset)
	case sent == (c.side == Client):
		if len(c.early) > 0 {
			c.dropEarly()
		}
		c.decoder.lose(toServer)
	default:
		c.dropEarly()
	}
	*at = position{offset: offset, known: true}
}

func (c *conn) addRequest(in *input) {
	if len(c.early) > 0 {
		lead := in.time - c.early[0].time
		plausible := lead <= 0 || (lead < earlyTime && c.decoder.acceptsEarly())
		if !plausible {
			c.dropEarly()
		}
	}
	c.decoder.decode(toServer, in)
	if len(c.early) > 0 {
		c.replayEarly()
	}
}

// replayEarly decodes the held responses up to the first that is still early.
func (c *conn) replayEarly() {
	done := 0
	for ; done < len(c.early); done++ {
		held := &c.early[done]
		c.decoder.decode(toClient, &held.input)
		if c.decoder == nil {
			return // leaveProtocol has dropped the remaining input
		}
		if held.len() > 0 {
			c.early = slices.Delete(c.early, 0, done)
			return
		}
		c.earlySize -= held.size
	}
	c.early = nil
}

func (c *conn) addResponse(in *input) {
	if c.earlySize > earlyBytes {
		c.dropEarly()
	}
	if len(c.early) == 0 {
		c.decoder.decode(toClient, in)
	}
	if in.len() > 0 && c.decoder != nil {
		data := bytes.Clone(in.data)
		held := heldInput{input{data, in.unseen, in.time}, cap(data) + entrySize}
		c.early, c.earlySize = append(c.early, held), c.earlySize+held.size
	}
}

func (c *conn) dropEarly() {
	c.early, c.earlySize = nil, 0
	c.decoder.lose(toClient)
}

// leaveProtocol ends decoding, as after an upgrade. The protocol of the following bytes is detected anew.
func (c *conn) leaveProtocol(in *input) {
	in.drop()
	c.decoder.abandon(StatusLost)
	c.decoder, c.early, c.earlySize = nil, nil, 0
}

func (c *conn) expire(now time.Duration) {
	if len(c.early) > 0 && now-c.early[0].time >= earlyTime {
		c.dropEarly()
	}
	if c.decoder != nil {
		c.decoder.expire(now)
	} else if now-c.opaque.since >= unreadInterval {
		c.flushOpaque(now)
	}
}

func (c *conn) close(now time.Duration) {
	if c.connect != nil {
		c.tracker.reportUnanswered(c.connect, now)
	}
	if len(c.early) > 0 {
		c.dropEarly()
	}
	if c.decoder != nil {
		c.decoder.close(now)
	} else {
		if x := c.findAwaited(now - goodbyeTime); x != nil {
			c.tracker.reportUnanswered(x, now)
		}
		c.flushOpaque(now)
	}
}
