//go:build linux

package tap

import (
	"errors"
	"slices"
	"time"

	"trivet/internal/http/httpwatch"
	"trivet/node/traffic/sniff"
)

// connBytes is about the memory of an idle connection.
const connBytes = 1 << 10

var errIncomplete = errors.New("the original was not seen to its end")

// A conn follows one connection. It is a [sniff.Stream].
type conn struct {
	sniff.Conn
	probation
	reader *Reader
	mirror *httpwatch.Mirror
	// whole holds the copies of all input. Their taps get no copies of single requests.
	whole []*queue
	// mayProbe is set if some requests may be probes.
	mayProbe bool
	// obstacle is the one that was last reported.
	obstacle   httpwatch.Obstacle
	isTroubled bool
	// isHeard is set once a joined connection has carried data.
	isHeard bool
	// charged is the number of bytes that the connection counts as in the Reader's budget.
	charged int
	// cut is set when an exchange has been given up, and lostTrack when the mirror has.
	cut, lostTrack bool
}

func (r *Reader) newConn(info sniff.Conn) *conn {
	c := &conn{Conn: info, reader: r, mayProbe: r.cfg.Probes.MayCarryProbes(info.Caller, info.Server)}
	if info.Joined {
		c.mirror = httpwatch.JoinMirror(observer{c}, info.LastSpeaker == sniff.Caller)
		return c
	}
	c.mirror = httpwatch.NewMirror(observer{c})
	for _, t := range r.cfg.Taps() {
		if t.copiesConnections() {
			c.whole = append(c.whole, r.startWiretap(t, info, sendConn))
		}
	}
	return c
}

// isCopiedFor reports whether t gets all of the connection's input.
func (c *conn) isCopiedFor(t *Tap) bool {
	return slices.ContainsFunc(c.whole, func(q *queue) bool { return q.tap == t && !q.isDiscarded() })
}

// listReaders returns the taps that depend on the connection's requests being found.
func (c *conn) listReaders() []*Tap {
	return slices.DeleteFunc(slices.Clone(c.reader.cfg.Taps()), c.isCopiedFor)
}

// Data implements [sniff.Stream].
func (c *conn) Data(s sniff.Segment) {
	c.reader.now = s.Time
	if c.Joined && !c.isHeard {
		c.isHeard = true
		c.wasAtRest = c.LastSpeaker == sniff.Server && s.Direction == sniff.Input
		c.reader.noteHeard(c.Caller.Addr())
	}
	data := httpwatch.Copy{Data: s.Data, Unacked: s.Unacked, Time: s.Time}
	if s.Direction == sniff.Input {
		// The mirror comes first, so that a copy that fails here does not repeat this request.
		c.mirror.Input(data)
		c.reader.push(c.whole, s.Data)
	} else {
		c.mirror.Output(data)
	}
	c.charge()
	c.settle()
}

// Gap implements [sniff.Stream].
func (c *conn) Gap(d sniff.Direction, n int) {
	c.noteGap()
	if c.mirror.Gap(d == sniff.Output, n) && d == sniff.Input {
		c.lostTrack = true
	}
	c.settle()
	if d == sniff.Input {
		finishAll(c.whole, errIncomplete)
		c.whole = nil
	}
}

// End implements [sniff.Stream].
func (c *conn) End(d sniff.Direction, reset bool, at time.Time) {
	c.reader.now = at
	c.mirror.End(d == sniff.Output, reset, at)
	if d == sniff.Input || reset {
		finishAll(c.whole, nil)
	}
	c.settle()
}

// Close implements [sniff.Stream].
func (c *conn) Close() {
	c.weighEnd()
	c.mirror.Close()
	c.settle()
	finishAll(c.whole, errIncomplete)
	c.condemn()
	c.reader.bytes.release(c.charged)
	delete(c.reader.troubled, c)
}

// charge counts the connection's memory, and gives up its exchanges if there is none left for it to grow.
func (c *conn) charge() {
	need := connBytes + c.mirror.Buffered()
	if need == c.charged {
		return
	}
	used := c.reader.bytes.used.Add(int64(need - c.charged))
	grew := need > c.charged
	c.charged = need
	if grew && used > maxBytes {
		c.mirror.Abandon()
		c.lostTrack = true
		c.charge()
	}
}

// settle acts on what the last call has changed in the mirror.
func (c *conn) settle() {
	if c.lostTrack && !c.cut { // the request in which it happened has not been counted
		countLoss(c.listReaders(), Unread, 1)
	}
	c.lostTrack, c.cut = false, false
	if obstacle := c.mirror.Obstacle(); obstacle != c.obstacle {
		c.obstacle = obstacle
		c.reportObstacle()
	}
	c.settlePairing()
	isMid := c.obstacle == httpwatch.MidHTTP2 || c.obstacle == httpwatch.MidUnknown
	troubled := isMid || c.mirror.Pairing() != httpwatch.Certain
	if troubled && !c.isTroubled {
		c.reader.troubled[c] = struct{}{}
	} else if c.isTroubled && !troubled {
		delete(c.reader.troubled, c)
	}
	c.isTroubled = troubled
}

func (c *conn) reportObstacle() {
	isProbe := c.obstacle == httpwatch.UsesTLS && c.mayProbe && c.reader.cfg.Probes.IsProbeTLS(c.Caller, c.Server)
	if c.obstacle == httpwatch.NoObstacle || isProbe {
		return
	}
	for _, t := range c.listReaders() {
		t.Owner.ReportObstacle(c.obstacle)
	}
}
