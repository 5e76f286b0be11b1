package httproute

import (
	"bytes"
	"context"
	"net/http"
	"strings"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
)

// The flow-control windows of a diverted response and of its link, in bytes. They suit the round trip of a tunnel.
const (
	tunnelWindow = 512 << 10
	linkWindow   = 1 << 30
)

// A link is a connection that carries a caller's diverted streams to one destination. The router is its client.
type link struct {
	*http2Peer
	to      Destination
	private bool
	close   context.CancelFunc

	// The http2Conn's mutex guards the remaining fields.
	// streams counts those of the link, and started those that the destination has heard of.
	streams, started int
	// owed is the connection's window that the destination has used and not got back.
	owed int
}

// linkLocked returns the link for a new stream.
func (c *http2Conn) linkLocked(d Decision) *link {
	for _, l := range c.links {
		if isStale(l.conn) {
			c.retireLocked(l)
		}
	}
	if l := c.links[d.To]; l != nil {
		return l
	}
	ctx, cancel := context.WithCancel(c.ctx)
	l := &link{http2Peer: c.newPeer(), to: d.To, private: d.Private, close: cancel}
	l.write([]byte(http2Preface))
	l.sendSettings(http2.Setting{ID: http2.SettingEnablePush}, http2.Setting{ID: http2.SettingInitialWindowSize, Val: tunnelWindow})
	l.sendCredit(0, linkWindow)
	c.links[d.To] = l
	c.start(&c.workers, func() { c.serveLink(ctx, l) })
	return l
}

// retireLocked gives l no more streams, and closes it after its last.
func (c *http2Conn) retireLocked(l *link) {
	if c.links[l.to] == l {
		delete(c.links, l.to)
	}
	if c.router.IsApplication(l.to) {
		c.askToReconnectLocked() // as the application would have, had the caller been its peer
	}
	if l.streams == 0 {
		l.close()
	}
}

func (c *http2Conn) serveLink(ctx context.Context, l *link) {
	defer c.update(func() { c.endLinkLocked(l) })
	conn, err := c.router.Dial(ctx, l.to)
	if err != nil {
		return
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	c.update(func() { l.attach(conn, nil) })
	c.start(&c.workers, func() { c.writeOutput(l.http2Peer) })
	for replies := 0; ; {
		f, err := l.in.next()
		if err != nil {
			return
		}
		c.update(func() {
			before := l.unsent()
			c.fromLinkLocked(l, f)
			replies += l.unsent() - before
			if replies > maxUnsent {
				replies = 0
				c.awaitRoomLocked(l.http2Peer)
			}
		})
	}
}

// endLinkLocked ends the streams that l has left unfinished.
func (c *http2Conn) endLinkLocked(l *link) {
	l.finish(endClose)
	c.retireLocked(l)
	for _, s := range c.streams {
		switch {
		case s.link != l:
		case s.response.ended:
			c.releaseLocked(s)
			c.removeIfDoneLocked(s)
		case c.router.IsApplication(l.to) && !s.isGRPC:
			// The router does not answer in its name. gRPC would take a reset for a bug, and not retry.
			c.releaseLocked(s)
			c.resetLocked(s, http2.ErrCodeInternal)
		default:
			c.failBadGatewayLocked(s)
		}
	}
}

func (c *http2Conn) failBadGatewayLocked(s *stream) {
	c.router.Observe(BadGateway)
	c.failLocked(s, http.StatusBadGateway, explainBadGateway(!c.router.IsApplication(s.link.to)))
}

func (c *http2Conn) fromLinkLocked(l *link, f *frame) {
	if f.Type == http2.FrameData {
		l.owed += f.Length
	}
	if l.owed > linkWindow/2 {
		l.sendCredit(0, l.owed)
		l.owed = 0
	}
	switch s := c.streams[f.Stream]; {
	case s != nil && s.link == l && s.started:
		c.respondLocked(s, f)
	case f.Stream != 0:
		// The stream has ended.
	case f.Type == http2.FrameSettings && !f.IsAck():
		l.applySettings(f)
		l.send(f.Type, http2.FlagSettingsAck, 0, nil)
	case f.Type == http2.FramePing && !f.IsAck():
		l.send(f.Type, http2.FlagPingAck, 0, f.Payload)
	case f.Type == http2.FrameWindowUpdate:
		l.window += int(f.Number())
	case f.Type == http2.FrameGoAway:
		c.refuseAfterLocked(l, f.Number())
	}
}

// refuseAfterLocked retires l, and lets the caller send again the streams that its destination will not process.
func (c *http2Conn) refuseAfterLocked(l *link, last uint32) {
	c.retireLocked(l)
	for _, s := range c.streams {
		if s.link == l && (!s.started || s.id > last) {
			c.releaseLocked(s)
			c.resetLocked(s, http2.ErrCodeRefusedStream)
		}
	}
}

// respondLocked handles a frame from the destination of s. It passes on none for which the caller
// could end the whole connection.
func (c *http2Conn) respondLocked(s *stream, f *frame) {
	switch {
	case f.Type == http2.FrameWindowUpdate:
		s.request.credit += int(f.Number())
	case f.Type == http2.FrameRSTStream:
		isOver := s.response.ended && s.request.ended // for the caller
		c.releaseLocked(s)
		if !isOver {
			c.resetLocked(s, http2.ErrCode(f.Number()))
		}
		c.removeIfDoneLocked(s)
	case s.response.ended, f.Type != http2.FrameData && f.Type != http2.FrameHeaders:
	case f.Type == http2.FrameData && s.answered:
		s.link.sendCredit(s.id, f.Length-len(f.Payload))
		c.queueLocked(s, &s.response, f.Type, f.Flags, bytes.Clone(f.Payload))
		c.limitQueuedLocked(s)
	case f.Type == http2.FrameData, s.answered && !f.EndsStream(), fieldListSize(f.fields) > c.caller.maxFieldList:
		c.failBadGatewayLocked(s)
	default:
		fields, isFinal := f.fields, !s.answered && !strings.HasPrefix(f.field(":status"), "1")
		if isFinal && s.link.private && !isStale(s.link.conn) {
			fields = makeFieldsPrivate(fields)
		}
		s.answered = s.answered || isFinal
		c.queueLocked(s, &s.response, f.Type, f.Flags, h2.EncodeFields(nil, fields))
		c.limitQueuedLocked(s)
	}
}
