//go:build linux

package tap

import (
	"slices"
	"strings"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpwatch"
	"trivet/node/traffic/sniff"
)

// An older HTTP/1 connection may owe a response to a request that a catch has not seen; see [httpwatch.Pairing].
// Its matches are held back until its socket and its requests give evidence that it does not. There are three ways:
//
//   - The server had spoken last when the catch began, and the requests come from a client that cannot pipeline.
//     A few samples later, no surplus response has come.
//   - The connection pauses or ends after a response, and one of those two things is true. For a pause, it is also
//     enough that the socket's counts of segments, which cover its whole life, leave no room for a second request.
//     Unless the client is such a one, its first request must not have waited unread.
//   - Most samples of the socket show that the server has no unread input, and either the counts or the
//     client speak against a second request. This is for connections that never pause.
//
// This is evidence, not proof. A caller can pass if it had two requests in flight before the catch, in one
// segment or with responses of many, and its server reads ahead. A caller that does not pipeline is refused if it
// never pauses and its requests wait unread.
const (
	// Each sample adds 1 to a score or takes suspectCost from it, down to minScore.
	suspectCost, minScore = 4, -20
	// A connection passes at passScore if that spans minAnswers exchanges, and otherwise at streamScore.
	passScore, minAnswers, streamScore = 10, 3, 100
	// restScore is enough for a connection that was at rest, if its client cannot pipeline.
	restScore = 3
	// maxDepth is the most requests that a caller is taken to have in flight. A larger difference between
	// the counts of segments comes from the sizes of the messages.
	maxDepth = 16
	// unreadSamples is the number of samples in which a first request must be unread to count as waiting.
	unreadSamples = 2
	// holdTime is how long matches wait for a proof that is on its way, and suspectHoldTime for one that is not.
	holdTime, suspectHoldTime = time.Minute, 3 * time.Second
)

// waitingAgents are the starts of the User-Agent fields of clients that cannot pipeline.
var waitingAgents = []string{
	"Mozilla/", "curl/", "Go-http-client/", "Java/", "Java-http-client/", "Apache-HttpClient/", "okhttp/", "axios/", "node",
	"python-requests/", "python-httpx/", "python-urllib3/", "Python/", "Ruby", "Faraday", "GuzzleHttp/",
}

// cannotPipeline reports whether a request comes from such a client, or through a reverse proxy.
func cannotPipeline(req *http1.Request) bool {
	agent := string(req.Get("user-agent"))
	isProxied := req.Get("x-forwarded-for") != nil || req.Get("x-forwarded-proto") != nil
	return isProxied || slices.ContainsFunc(waitingAgents, func(start string) bool { return strings.HasPrefix(agent, start) })
}

// A tally counts the segments of a connection since it was opened, and its exchanges since it was joined.
type tally struct{ in, out, answered int }

// countOwed returns the number of requests that await a response, if all exchanges have had as many
// segments as those since an earlier tally. Otherwise the result is arbitrary, and seldom 0 or 1.
func (t tally) countOwed(since tally) int {
	n := t.answered - since.answered
	if n < minAnswers {
		return t.in - t.out
	}
	perExchange := func(segments int) int { return max((segments+n/2)/n, 1) }
	return t.in/perExchange(t.in-since.in) - t.out/perExchange(t.out-since.out)
}

// A probation holds back the matches of a connection while their pairing is unproven.
type probation struct {
	held []*match
	// unsure counts the exchanges that have been checked since unsureSince, whether they matched or not.
	unsure      uint64
	unsureSince time.Time
	score       int
	// first is from the first sample. callerWaits is set if the latest request's client cannot pipeline.
	first       *tally
	callerWaits bool
	// wasAtRest is set if the server had spoken last when the catch began, and the caller has spoken next.
	wasAtRest bool
	// hasGap is set once bytes have been missed. The counts of segments then include messages of unknown sizes.
	hasGap bool
	// firstUnread counts the samples that have found unread input before the first response.
	firstUnread int
	// unpaired is set from the first exchange that is given up until the pairing is certain.
	unpaired bool
}

// noteAnswer is called for each exchange with a response that a catch checks.
func (c *conn) noteAnswer() {
	if c.mirror.Pairing() == httpwatch.Certain {
		return
	}
	if c.unsure == 0 {
		c.unsureSince = c.reader.now
	}
	c.unsure++
}

// noteGap forgets the evidence that rests on having seen every byte.
func (c *conn) noteGap() {
	c.LastSpeaker = sniff.UnknownSpeaker
	c.wasAtRest = false
	c.first = nil
	c.hasGap = true
}

func (c *conn) needsSample() bool {
	return c.mirror.Pairing() == httpwatch.Unproven && (c.unsure > 0 || c.unpaired || c.mirror.IsAwaiting())
}

func (c *conn) sample() {
	s, err := c.reader.cfg.Source.Inspect(c.Conn)
	if err != nil {
		return // it has just been closed
	}
	if c.mirror.Answered() == 0 && c.unsure == 0 && !c.unpaired {
		c.firstUnread += min(int(s.Queued), 1)
		return
	}
	now := tally{in: int(s.SegmentsIn), out: int(s.SegmentsOut), answered: c.mirror.Answered()}
	if c.first == nil {
		c.first = &now
	}
	owed := now.countOwed(*c.first)
	if c.mirror.HasPaused() && c.trustsPause(owed < 1 || owed > maxDepth || c.hasGap) {
		c.mirror.Vouch()
	}
	switch {
	case s.Queued == 0 && (c.callerWaits || owed == 0 || owed == 1):
		c.score++
	case s.Queued > 0 || now.answered-c.first.answered >= minAnswers:
		c.score = max(c.score-suspectCost, minScore)
	}
	hasSettled := c.callerWaits && c.wasAtRest && c.score >= restScore
	if hasSettled || c.score >= streamScore || (c.score >= passScore && c.mirror.Answered() >= minAnswers) {
		c.mirror.Vouch()
	}
}

// trustsPause reports whether a pause means that no response is owed. isBalanced says that the counts of segments agree.
func (c *conn) trustsPause(isBalanced bool) bool {
	hasWaited := c.firstUnread >= unreadSamples && c.mirror.Answered() < minAnswers
	return c.callerWaits || (!hasWaited && (c.wasAtRest || isBalanced))
}

// weighEnd makes the last decision about a connection that has ended, and so has no socket to sample.
func (c *conn) weighEnd() {
	if c.trustsPause(false) {
		c.mirror.Vouch()
	}
}

// settlePairing sends or gives up the held matches, if it is time.
func (c *conn) settlePairing() {
	pairing := c.mirror.Pairing()
	if pairing == httpwatch.Certain {
		for _, m := range c.held {
			c.reader.send(m)
		}
		c.probation = probation{}
		return
	}
	waited := c.reader.now.Sub(c.unsureSince)
	if pairing == httpwatch.Doubtful || waited > holdTime || (c.score < 0 && waited > suspectHoldTime) {
		c.condemn()
	}
}

// condemn gives up the exchanges that have been checked under an uncertain pairing.
func (c *conn) condemn() {
	if c.unsure == 0 {
		return
	}
	for _, m := range c.held {
		m.tap.bytes.release(m.size)
	}
	countLoss(c.reader.listCatches(), Unpaired, c.unsure)
	c.held, c.unsure, c.unpaired = nil, 0, true
}
