package httpwatch

import (
	"slices"
	"time"
)

// A Pairing says whether the responses on a [Mirror]'s connection belong to the requests with which
// they are reported.
//
// HTTP/1 pairs them only by order. If a caller pipelines, a request from before the first Copy
// shifts all pairs by one, and nothing in the bytes need show it. Nor does a pause prove that the
// server owes nothing, because a response may take any time. A Mirror therefore finds only evidence
// against a pairing, and leaves it to its user to vouch for one.
type Pairing uint8

// Pairings.
const (
	// Certain also vouches for the exchanges that were reported while the Pairing was Unproven.
	Certain Pairing = iota
	// Unproven lasts until there is evidence either way.
	Unproven
	// Doubtful means that the caller pipelines. It also condemns the exchanges that were reported
	// while the Pairing was Unproven, and lasts as long as the connection.
	Doubtful
)

const (
	// A connection has paused once it has been idle for idleFactor times the longest of its last
	// latencySamples exchanges. minIdle is added if it has had fewer.
	idleFactor, latencySamples = 2, 8
	minIdle                    = time.Second
)

type pairing struct {
	state Pairing
	// pipelines is set once the caller has sent a request before the end of a response.
	pipelines bool
	// paused is the result of HasPaused.
	paused bool
	// lastData is zero after a gap.
	lastData time.Time
	// answered counts the HTTP/1 exchanges. latencies is a ring with the durations of the last ones.
	answered  int
	latencies [latencySamples]time.Duration
}

// Pairing returns the present state.
func (p *pairing) Pairing() Pairing { return p.state }

// Answered returns the number of HTTP/1 responses that have ended.
func (p *pairing) Answered() int { return p.answered }

// HasPaused reports whether an [Unproven] connection has been idle after a response, for much longer than its
// responses take. A response that was owed would usually have come.
func (p *pairing) HasPaused() bool { return p.paused }

// Vouch ends [Unproven] on the caller's own evidence that the connection does not pipeline.
func (p *pairing) Vouch() {
	if p.state == Unproven {
		p.state = Certain
	}
}

func (m *Mirror) noteRequest(pipelined bool) {
	m.sinceRequest = 0
	if pipelined {
		m.notePipelining()
	}
}

func (p *pairing) notePipelining() {
	p.pipelines = true
	if p.state == Unproven {
		p.state = Doubtful
	}
}

func (p *pairing) noteAnswer(latency time.Duration) {
	p.latencies[p.answered%latencySamples] = latency
	p.answered++
}

// noteIdle says that all known requests have been answered, and that no data has passed for d.
func (p *pairing) noteIdle(d time.Duration) {
	need := idleFactor * slices.Max(p.latencies[:])
	if p.answered < latencySamples {
		need += minIdle
	}
	if d > need {
		p.paused = true
	}
}
