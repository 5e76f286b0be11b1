//go:build linux

package requests

import (
	"bytes"
	"slices"
	"strings"
	"time"

	"trivet/rowset/requestcount"
)

// redisSettleTime is far more than Redis takes for a command that does not block.
const redisSettleTime = 50 * time.Millisecond

var (
	// redisUnpaired are the commands after which replies no longer follow requests.
	redisUnpaired = strings.Fields("MONITOR PSYNC REPLCONF SYNC")
	// redisSubscriptions are confirmed once for each channel, by a message that begins with their name.
	redisSubscriptions = strings.Fields("SUBSCRIBE PSUBSCRIBE SSUBSCRIBE UNSUBSCRIBE PUNSUBSCRIBE SUNSUBSCRIBE")
)

// startsRedis matches an array that begins with the name of a command.
func startsRedis(data []byte) bool {
	if bytes.HasPrefix(data, []byte("PING\r\n")) {
		return true
	}
	for _, kind := range []string{"*", "$"} {
		rest, ok := bytes.CutPrefix(data, []byte(kind))
		digits := bytes.TrimLeft(rest, "0123456789")
		data = bytes.TrimPrefix(digits, []byte("\r\n"))
		if !ok || len(digits) == len(rest) || len(data) == len(digits) {
			return false
		}
	}
	name, _, ended := bytes.Cut(data, []byte("\r"))
	return ended && isRedisCommand(name)
}

func isRedisCommand(name []byte) bool {
	for _, c := range name {
		if !isLetter(c) && c != '.' && c != '_' && c != '-' {
			return false
		}
	}
	return len(name) >= 3 && len(name) <= 24
}

// redisCodec decodes the commands and replies of Redis.
type redisCodec struct {
	pipeline
	requests, responses respScanner
	subscribed          bool
}

func newRedis(c *conn) decoder {
	r := new(redisCodec)
	return r.init(c, r, "redis", redisSettleTime)
}

func (c *redisCodec) startsRequest(data []byte) bool { return startsRedis(data) }
func (c *redisCodec) skim(*exchange, []byte) bool    { return false }
func (c *redisCodec) size() int                      { return 2 * entrySize }

func (c *redisCodec) reset(dir direction) {
	if dir == toServer {
		c.requests = respScanner{}
	} else {
		c.responses = respScanner{}
	}
}

func (c *redisCodec) request(in *input) {
	s := &c.requests
	r := s.next(in, true)
	name := s.words[0].bytes()
	switch {
	case r == exhausted:
	case r == complete && s.kind == 0 && len(name) == 0:
		// The server ignores an empty line.
	case r == complete && isRedisCommand(name):
		c.command(in)
	case r == hidden && s.strings > 1 && isRedisCommand(name):
		c.command(in)
		c.badRequest(r, c.pending() <= 1)
	case r == hidden:
		c.badRequest(r, false)
	default:
		c.badRequest(invalid, false)
	}
}

func (c *redisCodec) command(in *input) {
	s, t := &c.requests, c.conn.tracker
	name := s.words[0].bytes()
	for i, letter := range name {
		if letter >= 'a' {
			name[i] -= 'a' - 'A'
		}
	}
	operation := t.intern(name)
	if slices.Contains(redisUnpaired, operation) || (operation == "CLIENT" && s.words[1].is("REPLY")) {
		c.conn.leaveProtocol(in)
		c.conn.advice = CaptureNothing
		return
	}
	x := c.begin(s.start)
	x.Operation, x.RequestBytes = operation, s.size
	if operation == "QUIT" {
		x.Operation, x.auxiliary = "", true // many clients do not wait for the reply
	}
	switch {
	case operation == "WAIT", operation == "WAITAOF":
		x.wait = indefinite
	case strings.HasPrefix(operation, "XREAD") && s.kind == '*' && s.isIdle() && !s.hasBlock:
		x.Route = requestcount.Nonblocking
	case requestcount.IsBlockingRead(operation):
		x.wait = blocking
	}
	if slices.Contains(redisSubscriptions, operation) {
		x.count, c.subscribed = s.length-1, true
	}
	c.commit(x)
}

func (c *redisCodec) response(in *input) {
	s, x := &c.responses, c.head()
	if x == nil && s.isIdle() && !c.subscribed && !bytes.HasPrefix(in.data, []byte(">")) {
		c.surplus(in)
		return
	}
	r := s.next(in, false)
	if r == exhausted {
		return
	}
	first := &s.words[0]
	isMessage := first.is("message") || first.is("pmessage") || first.is("smessage") || slices.ContainsFunc(redisSubscriptions, first.is)
	// RESP3 marks a push with '>'; RESP2 sends an array. A push answers only the command that it names.
	pushed := s.kind == '>' || (c.subscribed && s.kind == '*' && isMessage)
	answers := x != nil && s.kind != 0 && (!pushed || first.is(x.Operation))
	if answers {
		x.ResponseBytes += s.size
		x.count--
		failRedis(x, s.failure.bytes())
	}
	switch {
	case r != complete:
		c.badResponse(r, in, answers)
	case answers && (!pushed || x.count <= 0):
		// A subscription is complete after one confirmation for each channel.
		c.finish(in.time)
	case x == nil && !pushed:
		c.badResponse(invalid, in, false)
	}
}

// failRedis records an error, if there is one, by its first word.
func failRedis(x *exchange, text []byte) {
	if len(text) == 0 {
		return
	}
	x.fail("ERR")
	if code, _, ok := bytes.Cut(text, []byte(" ")); ok && isCode(code) {
		x.Status = string(code)
	}
	if bytes.HasPrefix(text, []byte("ERR unknown command")) {
		x.Operation = "UNKNOWN" // it can be any text
	}
}
