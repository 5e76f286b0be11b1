//go:build linux

package tap

import (
	"time"

	"trivet/internal/http/httpwatch"
)

// A connection that is never idle cannot prove its pairing that way; see [httpwatch.Pairing]. Its
// socket can. If the caller keeps a second request in flight, then either the server leaves that one
// unread while it works on the first, or it reads both, and has received two segments more than it
// has sent. So a connection passes once most samples of its socket have shown neither.
const (
	// Each sample adds 1 to a score or takes suspectCost from it, down to minScore.
	suspectCost, minScore = 4, -20
	// A connection passes at passScore if that spans minAnswers exchanges, and otherwise at streamScore.
	passScore, minAnswers, streamScore = 10, 3, 100
	// holdTime is how long matches wait for a proof that is on its way, and suspectHoldTime for one that is not.
	holdTime, suspectHoldTime = time.Minute, 3 * time.Second
)

// A probation holds back the matches of a connection while their pairing is unproven.
type probation struct {
	held []*match
	// unsure counts the exchanges that have been checked since unsureSince, whether they matched or not.
	unsure      uint64
	unsureSince time.Time
	score       int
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

func (c *conn) needsSample() bool {
	return c.mirror.Pairing() == httpwatch.Unproven && (c.unsure > 0 || c.unpaired)
}

func (c *conn) sample() {
	s, err := c.reader.cfg.Source.Inspect(c.Conn)
	switch {
	case err != nil:
		return // it has just been closed
	case s.Queued > 0 || s.SegmentsIn-s.SegmentsOut == 2:
		c.score = max(c.score-suspectCost, minScore)
	default:
		c.score++
	}
	if c.score >= streamScore || (c.score >= passScore && c.mirror.Answered() >= minAnswers) {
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
