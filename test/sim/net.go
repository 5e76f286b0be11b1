//go:build linux

package sim

import (
	"fmt"
	"slices"
	"time"

	"trivet/cluster/presence"
)

// cut marks the blocked network paths, indexed by source and destination.
type cut [servers][servers]bool

// canReach reports whether messages from a currently reach b.
func (w *world) canReach(a, b *server) bool { return !w.cut[a.i][b.i] && !a.isolated && !b.isolated }

func (s *server) isolate()   { s.isolated = true }
func (s *server) reconnect() { s.isolated = false }

// send runs do on o, typically within usual. The message may be lost, duplicated or
// reordered.
func (s *server) send(o *server, usual time.Duration, do func()) {
	w := s.w
	if !o.alive {
		return
	}
	n := 1
	if !w.quiet {
		switch w.net.intN(100) {
		case 0, 1:
			return
		case 2:
			n = 2
		}
	}
	for range n {
		o.after(w.delay(usual), func() {
			if w.canReach(s, o) {
				do()
			}
		})
	}
}

// delay returns a random message latency.
func (w *world) delay(usual time.Duration) time.Duration {
	if !w.quiet {
		switch w.net.intN(100) {
		case 0, 1, 2:
			return w.net.between(usual, 200*time.Millisecond)
		case 3:
			return w.net.between(usual, 3*time.Second)
		}
	}
	return w.net.between(0, usual)
}

// sessionStreams counts the open streams of one session on a server.
type sessionStreams struct {
	session     string
	dial, watch int
	ended       bool
	seq         uint64 // sequence number of the peer's latest update
}

// streamTable is sorted by session ID.
type streamTable []sessionStreams

func (h *streamTable) at(session string) *sessionStreams {
	i, ok := slices.BinarySearchFunc(*h, session, func(x sessionStreams, id string) int {
		switch {
		case x.session < id:
			return -1
		case x.session > id:
			return 1
		}
		return 0
	})
	if !ok {
		*h = slices.Insert(*h, i, sessionStreams{session: session})
	}
	return &(*h)[i]
}

func (h sessionStreams) attachment() presence.Attachment {
	return presence.Attachment{
		SessionID: h.session, DialStreams: h.dial, WatchStreams: h.watch,
		EndedByPeer: h.ended && h.dial+h.watch == 0,
	}
}

// setStreams updates the stream counts of a session on s and broadcasts them.
func (s *server) setStreams(session string, dial, watch int, endedByPeer bool) {
	h := s.streams.at(session)
	h.dial, h.watch, h.ended = dial, watch, endedByPeer
	a := []presence.Attachment{h.attachment()}
	s.w.tracef("%s has %d dial streams and %d watches of session %s", s.name, dial, watch, session)
	for _, o := range s.w.servers {
		if o == s {
			s.view.Set(s.name, s.bootID(), false, a)
		} else {
			s.w.links[s.i][o.i].send(false, a)
		}
	}
}

func (s *server) bootID() string { return fmt.Sprintf("boot%d", s.boot) }

// connect resets the links to and from a server that has just started.
func (w *world) connect(s *server) {
	for _, o := range w.servers {
		if o != s && o != nil {
			w.links[s.i][o.i].reset()
			w.links[o.i][s.i].reset()
		}
	}
}

// link carries presence reports from one server to another. Delivery is reliable
// and ordered until the connection breaks.
type link struct {
	w        *world
	from, to *server
	// conn is incremented on every reset to invalidate pending events.
	conn int
	up   bool
	// queue holds the reports in flight, oldest first.
	queue []report
}

// report is one message of a link.
type report struct {
	full bool
	atts []presence.Attachment
}

// reset drops the connection and schedules a redial.
func (l *link) reset() {
	l.conn++
	l.up, l.queue = false, nil
	l.redial()
}

func (l *link) redial() {
	conn := l.conn
	l.w.after(l.w.net.between(20*time.Millisecond, 500*time.Millisecond), func() {
		if l.conn != conn {
			return
		}
		if !l.from.alive || !l.to.alive {
			return // a restart of either server resets the link
		}
		if l.from.paused || l.to.paused || !l.w.canReach(l.from, l.to) || !l.w.canReach(l.to, l.from) {
			l.redial()
			return
		}
		l.up = true
		var all []presence.Attachment
		for _, h := range l.from.streams {
			if h.dial+h.watch > 0 || h.ended {
				all = append(all, h.attachment())
			}
		}
		l.send(true, all)
	})
}

// send queues a report. The connection breaks if the report cannot be delivered.
func (l *link) send(full bool, atts []presence.Attachment) {
	if !l.up || !l.to.alive {
		return
	}
	conn, boot := l.conn, l.from.bootID()
	l.queue = append(l.queue, report{full, atts})
	// Events may fire out of order, so each delivers the oldest report.
	l.to.after(l.w.delay(3*time.Millisecond), func() {
		switch {
		case l.conn != conn:
		case !l.w.canReach(l.from, l.to) || (!l.w.quiet && l.w.net.oneIn(50)):
			l.disconnect()
		default:
			r := l.queue[0]
			l.queue = l.queue[1:]
			l.to.view.Set(l.from.name, boot, r.full, r.atts)
		}
	})
}

// disconnect breaks the connection. The receiver notices after a delay.
func (l *link) disconnect() {
	l.reset()
	conn := l.conn
	l.to.after(l.w.net.between(0, 3*time.Second), func() {
		if l.conn == conn && !l.up {
			l.to.view.Drop(l.from.name)
		}
	})
}
