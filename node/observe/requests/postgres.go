//go:build linux

package requests

import (
	"bytes"
	"encoding/binary"
	"strings"
	"time"
)

// The messages are described in https://www.postgresql.org/docs/current/protocol-message-formats.html.
// pgproto3 cannot read them here, because it needs each message whole.

const (
	pgHeaderSize = 5
	pgMaxMessage = 1 << 30
	pgMaxStartup = 10000
	// The codes of SSLRequest and GSSENCRequest, which take the place of a version.
	pgSSLRequest, pgGSSRequest = 80877103, 80877104
)

var (
	pgRequests = format{pgHeaderSize, func(h []byte) (length, keep int, ok bool) {
		if h[0] == 0 {
			// The first message of a connection has no type.
			n := int(binary.BigEndian.Uint32(h))
			return n - pgHeaderSize, 3, n >= 8 && n <= pgMaxStartup
		}
		if strings.IndexByte("QPBEC", h[0]) >= 0 {
			keep = maxQuery
		}
		length, ok = pgLength(h, "QPBECDSHFXdcfp")
		return length, keep, ok
	}}
	pgResponses = format{pgHeaderSize, func(h []byte) (length, keep int, ok bool) {
		if h[0] == 'E' || h[0] == 'C' {
			keep = 128
		}
		length, ok = pgLength(h, "DCZT123EtnIsNSARKGHWdcVv")
		return length, keep, ok
	}}
)

func pgLength(header []byte, types string) (int, bool) {
	n := binary.BigEndian.Uint32(header[1:])
	return int(n) - 4, n >= 4 && n <= pgMaxMessage && strings.IndexByte(types, header[0]) >= 0
}

func startsPostgres(data []byte) bool {
	if len(data) < 8 {
		return false
	}
	length, _, ok := pgRequests.measure(data)
	if !ok {
		return false
	}
	body := data[pgHeaderSize:]
	switch data[0] {
	case 0:
		code := binary.BigEndian.Uint32(data[4:])
		return code == pgSSLRequest || code == pgGSSRequest || (code>>8 == 3<<8 && length > 8)
	case 'Q':
		return startsSQL(body[:min(length, len(body))], dialectPostgreSQL)
	case 'P':
		_, sql, _ := cutString(body)
		return startsSQL(sql, dialectPostgreSQL)
	case 'B':
		// Two names, then a count whose high byte is zero.
		portal, rest, _ := cutString(body)
		name, rest, _ := cutString(rest)
		return len(rest) > 0 && rest[0] == 0 && length < 1<<24 && isPrintable(portal) && isPrintable(name)
	}
	return false
}

func cutString(b []byte) (s, rest []byte, ok bool) { return bytes.Cut(b, []byte{0}) }

func isPrintable(b []byte) bool {
	return !bytes.ContainsFunc(b, func(r rune) bool { return r < ' ' || r > '~' })
}

// Flags in the step of an exchange, which holds the messages up to an Execute or a Sync.
const (
	pgParsed uint8 = 1 << iota
	// pgSealed takes no more messages, except for a Sync.
	pgSealed
	// pgSynced ends with ReadyForQuery.
	pgSynced
	// pgAssumed ends in bytes that were not captured, probably with an Execute and a Sync.
	pgAssumed
	pgCopying
	// pgNegotiating is a request for encryption, which one byte answers.
	pgNegotiating
)

// postgresCodec decodes the simple and the extended query protocol of PostgreSQL.
type postgresCodec struct {
	pipeline
	requests, responses framer
	named, portals      prepared
	// skipping is set from an error to the next Sync, while the server ignores messages.
	skipping bool
}

func newPostgres(c *conn) decoder {
	p := new(postgresCodec)
	return p.init(c, p, "postgres", time.Second)
}

func (p *postgresCodec) startsRequest(data []byte) bool { return startsPostgres(data) }

func (p *postgresCodec) size() int {
	return entrySize + cap(p.requests.body) + cap(p.responses.body) + p.named.size() + p.portals.size()
}

func (p *postgresCodec) reset(dir direction) {
	if dir == toClient {
		p.responses, p.skipping = framer{}, false
		return
	}
	p.requests, p.portals = framer{}, prepared{}
	if x := p.last(); x == nil || x.step&pgParsed == 0 {
		p.named.remove("") // it may have been replaced
	}
}

// current returns the exchange to which a message of the extended protocol belongs.
func (p *postgresCodec) current(m *message) *exchange {
	x := p.last()
	if x == nil || x.step&pgSealed != 0 {
		x = p.begin(m.start)
		x.auxiliary = true
	} else if x.wait == indefinite {
		// The client has prepared the statement at some earlier time.
		p.conn.setStart(&x.Request, m.start)
		x.wait = due
	}
	return x
}

func (p *postgresCodec) request(in *input) {
	m, r := p.requests.next(in, &pgRequests)
	if r == exhausted {
		return
	}
	if r != complete {
		p.assumeRest(r)
		return
	}
	t := p.conn.tracker
	name, rest, _ := cutString(m.body)
	switch m.header[0] {
	case 0:
		x := p.begin(m.start)
		x.Operation, x.auxiliary, x.step = "connect", true, pgSealed|pgSynced
		if m.header[4] != 0 {
			x.step |= pgNegotiating
		}
	case 'Q', 'F':
		x := p.begin(m.start)
		x.Operation, x.step = "CALL", pgSealed|pgSynced
		if m.header[0] == 'Q' {
			p.setStatement(x, t.statement(name, dialectPostgreSQL, m.truncated()))
		}
		p.commit(x)
	case 'P':
		p.parse(&m, name, rest)
	case 'B':
		s := unknownStatement
		if source, _, whole := cutString(rest); whole {
			s = p.named.get(source)
		}
		p.portals.put(name, s)
		p.setStatement(p.current(&m), s)
	case 'E':
		x := p.current(&m)
		p.setStatement(x, p.portals.get(name))
		x.auxiliary = false
		x.step |= pgSealed
		p.commit(x)
	case 'S':
		x := p.last()
		// The server ignores the Sync before the data of a COPY, so one response serves both.
		if x == nil || x.step&(pgSynced|pgCopying) == pgSynced {
			x = p.current(&m)
		}
		x.step |= pgSealed | pgSynced
	case 'C':
		if source, ok := bytes.CutPrefix(name, []byte("S")); ok {
			p.named.remove(string(source))
		}
		p.current(&m)
	case 'D':
		p.current(&m)
	}
	p.extend(m.size())
}

func (p *postgresCodec) parse(m *message, name, rest []byte) {
	sql, _, whole := cutString(rest)
	s := p.conn.tracker.statement(sql, dialectPostgreSQL, !whole)
	p.named.put(name, s)
	if x := p.last(); x != nil && x.step == pgParsed {
		// The statement before is only prepared.
		x.step |= pgSealed
		if x.wait == indefinite && x == p.head() {
			p.finish(p.lastResponse)
		}
	}
	x := p.current(m)
	x.step |= pgParsed
	p.setStatement(x, s)
}

// assumeRest handles a request whose next message cannot be read.
func (p *postgresCodec) assumeRest(r result) {
	x := p.last()
	continues := x != nil && (x.step&pgSynced == 0 || x.step&pgCopying != 0)
	if continues && r == hidden {
		x.step |= pgSealed | pgSynced | pgAssumed
	}
	p.badRequest(r, continues)
}

func (p *postgresCodec) response(in *input) {
	x := p.head()
	if p.responses.isIdle() && len(in.data) > 0 {
		kind := in.data[0]
		if x != nil && x.step&pgNegotiating != 0 && kind != 'E' {
			in.take(1)
			p.finish(in.time)
			if kind != 'N' {
				p.conn.leaveProtocol(in)
			}
			return
		}
		// A notice, a setting, a notification or a fatal error can come at any time.
		if x == nil && strings.IndexByte("NSAE", kind) < 0 {
			p.surplus(in)
			return
		}
	}
	m, r := p.responses.next(in, &pgResponses)
	switch {
	case r == exhausted:
	case r != complete:
		p.badResponse(r, in, x != nil && x.ResponseBytes > 0 && x.step&pgSynced != 0)
	case x != nil:
		x.ResponseBytes += m.size()
		p.answer(x, &m, in)
	}
}

func (p *postgresCodec) answer(x *exchange, m *message, in *input) {
	synced := x.step&pgSynced != 0
	switch m.header[0] {
	case '1', '3', 't', 'T', 'n':
		if x.step&pgSealed == 0 {
			x.wait = indefinite // the client has sent a Flush, and may go on whenever it likes
		} else if x.auxiliary && !synced {
			p.finish(in.time)
		}
	case '2':
		if x.step&pgAssumed != 0 {
			x.auxiliary = false // a statement is bound in order to be executed
		}
	case 'C', 'I', 's':
		p.completeCommand(x, m)
		if !synced {
			p.finish(in.time)
		}
	case 'E':
		failPostgres(x, m.body)
		if !synced {
			p.skipping = true
			p.finish(in.time)
		}
	case 'G':
		x.step |= pgCopying
	case 'W':
		// Replication follows.
		p.finish(in.time)
		p.conn.leaveProtocol(in)
	case 'Z':
		p.ready(in.time)
	}
}

// completeCommand applies a CommandComplete, EmptyQueryResponse or PortalSuspended message to x.
func (p *postgresCodec) completeCommand(x *exchange, m *message) {
	x.count++
	if x.step&pgAssumed != 0 && x.count > 1 {
		p.countLost() // the hidden bytes were a batch
	}
	if x.Operation == unknownStatement.verb && x.Statement == "" && m.header[0] == 'C' {
		tag, _, _ := bytes.Cut(m.body, []byte(" "))
		x.Operation = p.conn.tracker.statement(tag, dialectPostgreSQL, false).verb
	}
	x.step &^= pgCopying
}

// ready finishes the exchanges up to the first Sync.
func (p *postgresCodec) ready(now time.Duration) {
	for synced := false; !synced && p.pending() > 0; {
		x := p.head()
		synced = x.step&pgSynced != 0
		if (p.skipping || !synced) && !x.auxiliary {
			x.Status, x.Outcome = "skipped", Unanswered
		}
		p.finish(now)
	}
	p.skipping = false
}

// failPostgres records the SQLSTATE from the fields of an ErrorResponse.
func failPostgres(x *exchange, fields []byte) {
	x.Outcome = Error
	for field := range bytes.SplitSeq(fields, []byte{0}) {
		if len(field) == 6 && field[0] == 'C' && isCode(field[1:]) {
			x.Status = string(field[1:])
			break
		}
	}
	switch x.Status {
	case "42601": // syntax_error
		x.forgetStatement()
	case "42703": // undefined_column
		x.Statement = cutBeforeValues(x.Statement)
	}
}

// isCode reports whether b consists of capital letters and digits.
func isCode(b []byte) bool {
	return len(b) > 0 && len(bytes.TrimLeft(b, "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789")) == 0
}

func (p *postgresCodec) skim(x *exchange, data []byte) bool {
	if i := bytes.Index(data, []byte("\x00VERROR\x00C")); i >= 0 {
		failPostgres(x, data[i:])
	}
	return len(data) >= 6 && string(data[len(data)-6:len(data)-1]) == "Z\x00\x00\x00\x05"
}
