package httpwatch

import (
	"bytes"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
	"trivet/internal/http/http1"
)

// An Observer receives the findings of a [Mirror].
type Observer interface {
	Handler
	Recorder
	// SetStatus precedes BeginResponse.
	SetStatus(id uint64, status int)
	// WriteFraming receives the bytes between the contents of an HTTP/1 request's chunks.
	WriteFraming(id uint64, p []byte)
	// MissBody replaces WriteBody for n bytes that were not seen.
	MissBody(id uint64, response bool, n int)
	// AbortRequest replaces EndRequest for a request whose end will not be seen.
	AbortRequest(id uint64)
}

// An Obstacle is the reason why a [Mirror] finds no requests.
type Obstacle uint8

// Obstacles.
const (
	NoObstacle Obstacle = iota
	// UsesTLS and NotHTTP describe the connection itself.
	UsesTLS
	NotHTTP
	// MidHTTP2 is HTTP/2 without its beginning, or after a gap. Its headers refer to earlier ones.
	MidHTTP2
	// MidUnknown is a connection without its beginning on which no request starts, such as a WebSocket.
	MidUnknown
)

// maxSoughtTurns is how often a caller may speak after the server, without starting a request,
// before that is an obstacle. An upload can do so twice: after "100 Continue" and an early response.
const maxSoughtTurns = 3

// An event is the last thing that has happened on a connection.
type event uint8

const (
	serverSpoke event = iota
	callerSpoke
	// inputMissed is a gap that may hide any number of requests.
	inputMissed
)

// A Copy holds the next bytes of one direction, with the boundaries that the sender gave them.
type Copy struct {
	Data []byte
	// Unacked is the number of bytes at the end of the other direction that the sender had not received.
	Unacked int
	Time    time.Time
}

// A Mirror follows copies of a connection. If it lacks the beginning or loses track of HTTP/1, it
// resumes at the next Copy that begins with a request line. It is not safe for concurrent use.
type Mirror struct {
	pairing
	conn     Conn
	observer Observer
	// now is the time of the latest event.
	now      time.Time
	obstacle Obstacle
	// seeking is set while the Mirror waits for a request line. turns counts the caller's turns meanwhile.
	seeking bool
	turns   int
	last    event
	// sinceRequest counts the input from the Copy in which the latest request began.
	sinceRequest int
	callerLeft   bool
}

// NewMirror returns a Mirror for a connection that is seen from its beginning.
func NewMirror(o Observer) *Mirror {
	m := &Mirror{observer: o}
	m.conn.handler, m.conn.recorder, m.conn.mirror = o, o, m
	m.conn.resetScanners()
	return m
}

// JoinMirror returns a Mirror for an older connection. callerSpokeLast says that the server is known
// to have sent nothing since the caller's last bytes.
func JoinMirror(o Observer, callerSpokeLast bool) *Mirror {
	m := NewMirror(o)
	m.conn.protocol, m.seeking = opaque, true
	m.state = Unproven
	if callerSpokeLast {
		m.last = callerSpoke
	}
	return m
}

// Input follows bytes from the caller.
func (m *Mirror) Input(c Copy) {
	if m.seeking {
		m.seek(c.Data)
	}
	m.Advance(c.Time)
	if m.conn.protocol == version1 && m.conn.requests.IsIdle() && c.Unacked > 0 {
		m.notePipelining() // the caller has not waited for the end of a response
	}
	m.conn.input(c.Data)
	m.sinceRequest += len(c.Data)
	m.lastData, m.last = m.now, callerSpoke
}

// Output follows bytes from the server.
func (m *Mirror) Output(c Copy) {
	m.now, m.lastData = c.Time, c.Time
	m.last = serverSpoke
	if m.conn.protocol == version1 && m.state != Certain && m.conn.responses.IsIdle() {
		// These bytes cannot answer a request that the server has not received.
		const version = "HTTP/"
		n := min(len(c.Data), len(version))
		if c.Unacked >= m.sinceRequest || string(c.Data[:n]) != version[:n] {
			m.conn.abandon()
		}
	}
	m.conn.output(c.Data)
}

// Advance says that there has been no further Copy until now.
func (m *Mirror) Advance(now time.Time) {
	m.now = now
	if m.lastData.IsZero() {
		m.lastData = now
	}
	if m.state == Unproven && m.conn.protocol == version1 && m.conn.isIdle() {
		m.noteIdle(now.Sub(m.lastData))
	}
}

// Gap passes over n bytes of the input or the output. It reports whether the Mirror has lost track
// of the connection, and perhaps missed whole requests.
func (m *Mirror) Gap(output bool, n int) (lost bool) {
	c := &m.conn
	m.lastData = time.Time{} // the bytes have passed at an unknown time
	m.last = inputMissed
	if output {
		m.last = serverSpoke
	}
	switch {
	case c.protocol == opaque:
		return false
	case c.protocol == version1 && c.skipBody(output, n):
		return false
	case c.protocol == version2 && c.h2.scanner(output).skipData(n):
		return false
	}
	m.Abandon()
	return true
}

// Abandon gives up the exchanges in progress, and frees their memory.
func (m *Mirror) Abandon() {
	switch c := &m.conn; {
	case c.protocol == opaque:
		return
	case c.protocol == version2:
		m.obstacle = MidHTTP2
	default:
		m.resume()
	}
	m.conn.classified = true // this says nothing about the protocol
	m.conn.stop(CutUnseen)
}

// End says that one side has finished sending or, if reset is set, has reset the connection.
func (m *Mirror) End(output, reset bool, at time.Time) {
	c := &m.conn
	m.now, m.callerLeft = at, m.callerLeft || !output
	if !output && !reset {
		return // the server may still answer
	}
	if len(c.pending) > 0 {
		c.pending[0].Complete = output && !reset && c.responses.EndsAtClose()
	}
	m.stop(cutBy(m.callerLeft))
}

// Close gives up the exchanges that are still in progress.
func (m *Mirror) Close() { m.stop(CutUnseen) }

func (m *Mirror) stop(cut Cut) {
	m.seeking, m.conn.classified = false, true
	m.conn.stop(cut)
}

// IsAwaiting reports whether an HTTP/1 request awaits the end of its response.
func (m *Mirror) IsAwaiting() bool { return len(m.conn.pending) > 0 }

// CallerLeft reports whether the caller has stopped waiting, or at least stopped sending.
func (m *Mirror) CallerLeft() bool { return m.callerLeft }

// Obstacle says why m finds no requests at present.
func (m *Mirror) Obstacle() Obstacle { return m.obstacle }

// Buffered estimates the bytes of memory that the connection's contents make m hold.
func (m *Mirror) Buffered() int {
	const exchangeBytes = 2*maxText + 256
	c := &m.conn
	n := cap(c.requests.Unfinished()) + cap(c.responses.Unfinished()) + cap(c.pending)*exchangeBytes
	if s := c.h2; s != nil {
		n += len(s.open)*exchangeBytes + s.input.countBuffered() + s.output.countBuffered()
	}
	return n
}

func (f *frameScanner) countBuffered() int {
	return f.frames.Buffered() + f.decoder.Buffered() + cap(f.lines)
}

func cutBy(caller bool) Cut {
	if caller {
		return CutByCaller
	}
	return CutByServer
}

// noteAbandoned is called before the Conn stops because of its contents.
func (m *Mirror) noteAbandoned() {
	switch c := &m.conn; {
	case c.protocol == version2:
		m.obstacle = MidHTTP2
	case c.switching && c.protocol == undecided:
		// The connection's last request has been seen.
	case c.classified:
		if m.state == Unproven {
			m.state = Doubtful
		}
		m.resume()
	case c.tls:
		m.obstacle = UsesTLS
	default:
		m.obstacle = NotHTTP
	}
}

// resume makes m wait for the next request.
func (m *Mirror) resume() {
	m.seeking, m.turns = true, 0
	if m.pipelines {
		m.state = Doubtful
	}
}

// seek begins to follow the connection if p begins a request, and otherwise guesses the obstacle.
func (m *Mirror) seek(p []byte) {
	c := &m.conn
	if m.last == serverSpoke {
		m.turns++
	}
	switch {
	case bytes.HasPrefix(p, []byte(http2.ClientPreface)):
		c.protocol, c.preface, m.state = undecided, 0, Certain
	case beginsRequest(p):
		c.protocol = version1
		m.checkTurn()
	case m.obstacle == MidHTTP2 || m.obstacle == UsesTLS:
		return
	default:
		m.obstacle = guessObstacle(p, m.turns)
		return
	}
	m.seeking, m.obstacle, c.closing, c.switching = false, NoObstacle, false, false
}

// checkTurn looks for signs that the server owes a response to a request that the Mirror has not followed.
func (m *Mirror) checkTurn() {
	m.lastData, m.paused = time.Time{}, false // a pause before the request says nothing
	switch {
	case m.last == callerSpoke:
		m.pipelines, m.state = true, Doubtful
	case m.last == inputMissed && m.state == Certain:
		m.state = Unproven
	}
}

// beginsRequest is stricter than [http1.Detect], because p may begin anywhere.
func beginsRequest(p []byte) bool {
	const maxMethod = 20
	method, target, _ := bytes.Cut(p[:min(len(p), maxMethod)], []byte(" "))
	if len(method) < len("GET") || len(target) == 0 || bytes.ContainsFunc(method, func(r rune) bool { return r < 'A' || r > 'Z' }) {
		return false
	}
	isRequest, certain := http1.Detect(p)
	return isRequest || (!certain && target[0] == '/')
}

func guessObstacle(p []byte, turns int) Obstacle {
	const tlsData = "\x17\x03\x03" // RFC 8446, section 5.1
	switch {
	case bytes.HasPrefix(p, []byte(tlsData)):
		return UsesTLS
	case h2.AreFrames(p):
		return MidHTTP2
	case turns >= maxSoughtTurns:
		return MidUnknown
	}
	return NoObstacle
}

func (s *streams) scanner(output bool) *frameScanner {
	if output {
		return &s.output
	}
	return &s.input
}

// skipBody passes over n bytes of HTTP/1 that were not seen, and reports whether that is possible:
// they must lie within one body or chunk.
func (c *Conn) skipBody(response bool, n int) bool {
	s, id := &c.requests, c.requestID
	if response {
		s, id = &c.responses, c.responseID
	}
	if int64(n) > s.Remaining() {
		return false
	}
	c.mirror.observer.MissBody(id, response, n)
	switch token, _ := s.Skip(n); {
	case token != http1.End:
	case response:
		c.endResponse(&c.pending[0])
	default:
		c.endRequest()
	}
	return true
}
