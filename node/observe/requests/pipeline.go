//go:build linux

package requests

import (
	"slices"
	"time"
)

// A codec parses a protocol whose responses come in the order of the requests.
type codec interface {
	// request and response consume a part of in, which is not empty.
	request(in *input)
	response(in *input)
	// startsRequest reports whether data begins with a request.
	startsRequest(data []byte) bool
	// skim examines bytes from the middle of the response to x, and reports whether they end it.
	skim(x *exchange, data []byte) bool
	// reset makes the next byte of a direction the start of a message.
	reset(dir direction)
	size() int
}

const (
	// maxPending limits the requests that await responses on one connection.
	maxPending = 1024
	// provingTurns is how often a queue must be empty at a turn to show that it misses no request.
	provingTurns = 8
	// turnSilence is the silence after which a request begins a turn, although no response was seen.
	turnSilence = 10 * time.Second
	// blindTime is the silence that ends a response whose last byte cannot be recognized.
	blindTime = 2 * time.Second
	// skimTime tells a client that does not want a body from a client that gave up waiting for it.
	skimTime = 100 * time.Millisecond
)

// A pipeline pairs responses with requests by their order.
//
// Pairing needs every boundary between messages. After missing a boundary, the pipeline reports requests
// as lost until the connection has no request outstanding. It infers that from silence, or, if
// the client waits for each response, from its sending again.
//
// The exception is the common case of a single large message whose later boundaries were not
// captured. It is taken to last until the other side's turn is over.
type pipeline struct {
	conn     *conn
	codec    codec
	protocol string
	// settleTime is the silence after which no response is expected to be outstanding.
	settleTime time.Duration

	queue      []exchange // from index first
	first      int
	statements int // bytes
	// unqueued is the latest request that could not be queued.
	unqueued exchange

	// framed is set while the next byte of a request has a known meaning.
	framed bool
	probe  probe
	// paired is set while the queue holds all outstanding requests. Otherwise it holds the
	// oldest of them, or none.
	paired bool
	// proven is set if paired rests on no assumption.
	proven bool
	// blind is set while the end of the current response cannot be recognized.
	blind bool
	// misled is set from an invalid message until a response is understood. Meanwhile, what looks
	// like a request may be none, so the lack of a response means nothing.
	misled bool
	// overlaps is set once the client has sent a request while it awaited a response.
	overlaps bool

	lastRequest, lastResponse time.Duration
	answered                  bool // a response came after the latest request
	// turn and settled describe the latest request that followed a response, or silence.
	turn, settled bool
	// turnsLeft is the number of turns until a client that does not overlap is paired again.
	// It goes on to count below zero. A turn is a request that follows a response or silence.
	turnsLeft int
}

func (p *pipeline) init(c *conn, codec codec, protocol string, settleTime time.Duration) decoder {
	*p = pipeline{
		conn: c, codec: codec, protocol: protocol, settleTime: settleTime,
		framed: true, paired: true, proven: !c.joined, lastRequest: c.now,
	}
	return p
}

func (p *pipeline) size() int {
	return 2*exchangeSize + cap(p.queue)*exchangeSize + p.statements + p.codec.size()
}

func (p *pipeline) acceptsEarly() bool { return p.proven }
func (p *pipeline) pending() int       { return len(p.queue) - p.first }

// head returns the exchange that is answered next, or nil.
func (p *pipeline) head() *exchange {
	if p.pending() == 0 {
		return nil
	}
	return &p.queue[p.first]
}

// last returns the latest request if it awaits its response, or nil.
func (p *pipeline) last() *exchange {
	if p.pending() == 0 || !p.paired {
		return nil
	}
	return &p.queue[len(p.queue)-1]
}

func (p *pipeline) decode(dir direction, in *input) {
	if dir == toServer {
		p.decodeRequests(in)
	} else {
		p.decodeResponses(in)
	}
}

func (p *pipeline) decodeRequests(in *input) {
	silence := in.time - max(p.lastRequest, p.lastResponse)
	if p.answered || silence >= turnSilence {
		p.turn, p.settled, p.probe.n = true, silence >= p.settleTime, 0
	}
	p.lastRequest, p.answered = in.time, false

	if !p.framed {
		p.framed = p.probe.find(in, p.codec.startsRequest)
	}
	for p.framed && in.len() > 0 {
		p.codec.request(in)
	}
	p.extend(in.drop())
}

// extend adds n bytes to the latest request.
func (p *pipeline) extend(n uint64) {
	if x := p.last(); x != nil {
		x.RequestBytes += n
		x.active = p.lastRequest
	}
}

func (p *pipeline) decodeResponses(in *input) {
	if p.blind && p.protocol == "http" && startsHTTP1Response(in.data) {
		p.endBlind(false) // the next response is ahead of its request
	}
	for in.len() > 0 {
		x := p.head()
		switch {
		case x == nil && (p.blind || !p.paired):
			in.drop()
		case p.blind:
			ended := p.codec.skim(x, in.data) && in.unseen == 0
			x.ResponseBytes += in.drop()
			if ended {
				x.lacksEnd = false
				p.finish(in.time)
			}
		default:
			before := in.len()
			p.codec.response(in)
			if in.len() == before && p.paired && !p.blind {
				return // see surplus
			}
		}
		p.lastResponse, p.answered = in.time, true
	}
}

// begin adds a request whose first byte moved at start. The result is valid until the next call
// of begin or finish. The codec calls commit when it has named the request.
func (p *pipeline) begin(start time.Duration) *exchange {
	turn, settled := p.turn, p.turn && p.settled
	p.turn = false
	if p.blind {
		p.endBlind(settled)
	}
	if turn && p.pending() == 0 {
		p.turnsLeft--
		if !p.paired && (settled || (!p.overlaps && p.turnsLeft <= 0)) {
			p.paired = true
			p.codec.reset(toClient)
		}
		p.proven = p.paired && (p.proven || settled || p.turnsLeft <= -provingTurns)
	}
	// A request that cannot be queued would shift all later pairs.
	if p.pending() == maxPending {
		p.unpair(1)
	}

	x := p.allocateExchange()
	*x = exchange{active: p.lastRequest}
	p.conn.initRequest(&x.Request, p.protocol, start)
	return x
}

// allocateExchange returns the place for a new request, which is at the end of the queue while requests
// are paired. The caller must overwrite it.
func (p *pipeline) allocateExchange() *exchange {
	if !p.paired {
		return &p.unqueued
	}
	// Reuse the finished half of a full queue instead of growing it.
	if p.first > 0 && len(p.queue) == cap(p.queue) && p.first >= p.pending() {
		p.queue, p.first = slices.Delete(p.queue, 0, p.first), 0
	}
	p.queue = slices.Grow(p.queue, 1)[:len(p.queue)+1]
	return &p.queue[len(p.queue)-1]
}

// commit counts x as lost if its response cannot be found.
func (p *pipeline) commit(x *exchange) {
	if x == &p.unqueued {
		p.conn.tracker.reportUndecoded(x, StatusLost)
	}
}

func (p *pipeline) setStatement(x *exchange, s statement) {
	if x != &p.unqueued {
		p.statements += len(s.text) - x.statementSize
		x.statementSize = len(s.text)
	}
	x.Operation, x.Statement = s.verb, s.text
}

// finish reports the head, whose response ended at the given time.
func (p *pipeline) finish(end time.Duration) {
	x := p.head()
	overlaps := p.pending() > 1 && p.queue[p.first+1].Time > x.active
	p.overlaps = p.overlaps || overlaps
	if overlaps && p.paired && !p.proven {
		// The response may be to a request that is not in the queue.
		x.HTTPStatus = 0
		p.abandon(StatusLost)
		return
	}
	p.misled = false
	if p.protocol == "redis" || (p.isSQL() && !x.lacksEnd) {
		x.succeed() // these have no status but an error, which SQL can also send after some rows
	}
	p.conn.setEnd(&x.Request, end)
	p.conn.tracker.report(x, end)
	p.pop()
}

func (p *pipeline) isSQL() bool { return p.protocol == "postgres" || p.protocol == "mysql" }

func (p *pipeline) pop() {
	x := p.head()
	p.statements -= x.statementSize
	x.Statement = "" // the queue's array would keep it in memory
	p.first++
	if p.pending() > 0 {
		return
	}
	p.queue, p.first = p.queue[:0], 0
	if cap(p.queue) > 16 {
		p.queue = nil
	}
}

// unpair stops queueing requests for at least the given number of turns.
func (p *pipeline) unpair(turns int) {
	p.paired, p.proven, p.turnsLeft = false, false, turns
}

func (p *pipeline) abandon(why string) {
	// Each of the abandoned responses may yet arrive and pass for a turn.
	p.unpair(min(p.pending(), 4))
	p.blind = false
	for p.pending() > 0 {
		p.conn.tracker.reportUndecoded(p.head(), why)
		p.pop()
	}
}

// countLost reports a request of which nothing is known.
func (p *pipeline) countLost() {
	p.unqueued = exchange{Request: p.conn.newRequest(p.protocol, p.conn.now)}
	p.commit(&p.unqueued)
}

func (p *pipeline) lose(dir direction) {
	switch {
	case dir == toServer:
		p.countLost()
		p.loseRequests()
	case p.pending() == 0 && p.paired && !p.proven && !p.blind:
		p.countLost() // the request for a surplus response
		fallthrough
	case p.paired || p.pending() > 0:
		p.abandon(StatusLost)
	}
}

// loseRequests gives up the requests up to the next request that begins an event. Requests in the
// queue are older, so their responses come first.
func (p *pipeline) loseRequests() {
	p.framed, p.probe.n = false, 0
	p.codec.reset(toServer)
	p.unpair(max(p.turnsLeft, 1))
}

// badRequest handles a request that is hidden or invalid. continues says that the hidden bytes
// are probably the rest of the latest request, and nothing else.
func (p *pipeline) badRequest(r result, continues bool) {
	p.misled = p.misled || r == invalid
	if r == hidden && continues && !p.overlaps {
		p.framed, p.proven, p.turnsLeft = false, false, max(p.turnsLeft, 0)
		p.codec.reset(toServer)
		return
	}
	if r == hidden {
		p.conn.advice = CaptureAll
	}
	p.lose(toServer)
}

// badResponse handles a response that is hidden or invalid, and consumes in. known says that
// the head's status has been seen.
func (p *pipeline) badResponse(r result, in *input, known bool) {
	p.misled = p.misled || r == invalid
	n := in.drop()
	if r == hidden && known && p.pending() == 1 && p.paired {
		p.head().ResponseBytes += n
		p.head().lacksEnd = true
		p.blind = true
		return
	}
	if r == hidden {
		p.conn.advice = CaptureAll
	}
	p.abandon(StatusLost)
}

// endBlind ends a blind response at the next request.
func (p *pipeline) endBlind(settled bool) {
	p.blind = false
	p.codec.reset(toClient)
	if p.overlaps && !settled {
		p.conn.advice = CaptureAll
		p.abandon(StatusLost)
	} else if p.pending() > 0 {
		p.finish(p.lastResponse)
	}
}

// surplus handles the start of a response when the queue is empty. A client's request may yet
// be seen, so the input is left for the connection to hold.
func (p *pipeline) surplus(in *input) {
	if p.conn.side == Server {
		p.lose(toClient)
		in.drop()
	}
}

func (p *pipeline) expire(now time.Duration) {
	if p.blind && p.pending() > 0 && now-p.lastResponse >= blindTime {
		p.finish(p.lastResponse)
	}
}

func (p *pipeline) waiting(since time.Duration, visit func(*exchange)) {
	if p.blind || p.misled || p.lastResponse > since {
		return
	}
	for i := p.first; i < len(p.queue) && p.queue[i].wait <= blocking; i++ {
		x := &p.queue[i]
		if x.active <= since {
			visit(x)
		}
		if x.wait == blocking {
			return
		}
	}
}

func (p *pipeline) close(now time.Duration) {
	if x := p.head(); x != nil {
		// Many HTTP clients close as soon as they have the status.
		satisfied := p.conn.side == Client && x.Status != "" && now-p.lastResponse < skimTime
		if p.blind || satisfied {
			p.finish(p.lastResponse)
		}
	}
	if p.misled {
		p.abandon(StatusLost)
	}
	for p.pending() > 0 {
		p.conn.tracker.reportCutOff(p.head(), p.lastResponse, now)
		p.pop()
	}
}
