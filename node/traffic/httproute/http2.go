package httproute

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// An http2Conn routes the streams of an HTTP/2 connection.
//
// The caller's peer is the application: it gets the caller's frames, and the caller gets its frames. Until
// a stream is diverted, those are the very bytes that were sent. From then on the connection is mixed. The
// application misses some heads, so all heads are encoded anew, and the caller's windows are shared. Streams
// keep their IDs everywhere, because a client may skip IDs.
//
// If an intercept has the whole port, there is no application, and all streams are diverted.
type http2Conn struct {
	*serveState
	// ctx ends with the connection.
	ctx context.Context
	// to is the destination of app.
	to          Destination
	caller, app *http2Peer

	mu sync.Mutex
	// changed is broadcast when a peer has room, the caller's window has grown, or the connection ends.
	changed sync.Cond
	// mu guards the remaining fields.
	diversions
	greeting
	farewell
	// appStreams holds the streams that are open at the application.
	appStreams map[uint32]halves
	// lastStream is the newest stream of the caller. lastAllowed is the limit in the latest GOAWAY frame that it got.
	lastStream, lastAllowed uint32
	// alone is set if there is no application, or it has closed while diverted streams go on.
	alone bool
	// unchecked is set once the router has lost track of either direction, and diverts nothing more.
	unchecked bool
	// shared is set once the application has had a stream.
	shared bool
	// debt is the part of the caller's window that diverted responses have used, although the application was granted it.
	debt int
	// appWaits is set while the application's data waits for that window. It goes first.
	appWaits bool
}

// halves is a set of the directions of a stream.
type halves uint8

const requestHalf, responseHalf halves = 1, 2

// serveHTTP2 serves the caller from its preface on. e, unless nil, is a connection to the default
// destination. If upgraded is set, that has accepted "Upgrade: h2c", and owes the response on stream 1.
func (s *serveState) serveHTTP2(ctx context.Context, e *earlyConn, upgraded bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c := &http2Conn{serveState: s, ctx: ctx, to: s.router.Default(), appStreams: map[uint32]halves{}, lastAllowed: h2.MaxStream}
	c.changed.L = &c.mu
	c.caller, c.app = c.newPeer(), c.newPeer()
	c.app.in.allow(maxFrameSize, maxFieldBlock) // after an upgrade, it knows settings that the router has not seen
	c.caller.attach(s.caller, s.in.Buffered())
	switch {
	case upgraded:
		c.to, c.lastStream, c.appStreams[1] = e.to, 1, responseHalf
	case !s.router.IsApplication(c.to):
		e.close()
		c.to, c.alone, c.app.ending = nil, true, endClose
		c.greetLocked(http2.Setting{ID: http2.SettingEnableConnectProtocol, Val: 1})
		c.caller.sendCredit(0, tunnelWindow)
	case e != nil && (e.to != c.to || e.err != nil):
		e.close()
		e = nil
	}
	stop := context.AfterFunc(ctx, c.abort)
	var peers sync.WaitGroup
	if !c.alone {
		c.start(&peers, func() { c.serveApp(&peers, e) })
	}
	c.start(&peers, c.writeCaller)
	c.start(&peers, func() { c.readCaller(e) })
	c.awaitEnd(&peers)
	if stop() {
		tunnel.Drain(ctx, s.caller) // a close with unread input is a reset
		s.closeCleanly()
		if c.app.conn != nil {
			_ = c.app.conn.Close()
		}
	}
}

func (c *http2Conn) start(wg *sync.WaitGroup, work func()) {
	wg.Go(func() {
		defer panics.Recover(c.fail)
		work()
	})
}

// update calls f under the mutex, and then sends what that has made possible.
func (c *http2Conn) update(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
	c.pumpLocked()
}

// updateAfter calls update after the given time.
func (c *http2Conn) updateAfter(d time.Duration, f func()) *time.Timer {
	return time.AfterFunc(d, func() {
		defer panics.Recover(c.fail)
		c.update(f)
	})
}

// awaitLocked waits until done returns true, or for at most d.
func (c *http2Conn) awaitLocked(d time.Duration, done func() bool) {
	expired := false
	defer c.updateAfter(d, func() {
		expired = true
		c.changed.Broadcast()
	}).Stop()
	for !done() && !expired {
		c.changed.Wait()
	}
}

// awaitEnd waits for peers, and meanwhile looks after a connection that is to be drained.
func (c *http2Conn) awaitEnd(peers *sync.WaitGroup) {
	ended := make(chan struct{})
	c.start(&c.workers, func() {
		defer close(ended)
		peers.Wait()
	})
	for drain, lastCall := c.opts.Drain, c.opts.LastCall; ; {
		select {
		case <-ended:
			return
		case <-drain:
			drain = nil
			c.update(c.lingerLocked)
		case <-lastCall:
			lastCall = nil
			c.update(c.askToReconnectLocked)
		}
	}
}

// abort resets all connections at once.
func (c *http2Conn) abort() {
	defer panics.Recover(c.fail)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range []*http2Peer{c.caller, c.app} {
		p.finish(endReset)
		if p.conn != nil {
			tunnel.Reset(p.conn)
		}
	}
	c.endDiversionsLocked()
	c.changed.Broadcast()
}

func (c *http2Conn) writeCaller() {
	if c.endOutput(c.caller) == endClose {
		_ = c.caller.conn.SetReadDeadline(time.Now().Add(lingerTimeout))
	}
}

// endOutput writes to the caller or the application, and then passes on a half close or a reset.
func (c *http2Conn) endOutput(p *http2Peer) ending {
	e := c.writeOutput(p)
	if e == endClose {
		_ = tunnel.CloseWrite(p.conn)
	} else {
		tunnel.Drain(c.ctx, p.conn)
		c.cancel()
	}
	return e
}

// serveApp connects to the application. Diverted streams do not wait for that.
func (c *http2Conn) serveApp(peers *sync.WaitGroup, e *earlyConn) {
	if e == nil {
		e = &earlyConn{}
		e.conn, e.err = c.router.Dial(c.ctx, c.to)
	}
	if e.err != nil {
		c.update(func() { c.endAppLocked(endReset) })
		return
	}
	c.update(func() { c.app.attach(e.conn, e.received) })
	if c.ctx.Err() != nil {
		tunnel.Reset(e.conn) // abort has missed it
	}
	c.start(peers, c.readApp)
	c.endOutput(c.app)
}

func (c *http2Conn) readCaller(e *earlyConn) {
	in, sent := c.caller.in, 0
	if e != nil {
		sent = e.sent
	}
	err := in.fill(len(http2Preface))
	if err == nil && string(in.buffered()[:len(http2Preface)]) != http2Preface {
		err = h2.ErrMalformed
	}
	if err == nil {
		c.update(func() { c.app.write([]byte(http2Preface[sent:])) })
		in.start += len(http2Preface)
	}
	// A caller that does not read must not pile up the router's replies.
	for replies := 0; err == nil; {
		var f *frame
		f, err = in.next()
		if err != nil {
			break
		}
		c.update(func() {
			before := c.caller.unsent()
			c.fromCallerLocked(f)
			replies += c.caller.unsent() - before
			c.awaitRoomLocked(c.app)
			if replies > maxUnsent {
				replies = 0
				c.awaitRoomLocked(c.caller)
			}
		})
	}
	end := c.copyRest(c.app, c.caller, err)
	c.update(func() { c.endCallerLocked(end) })
}

func (c *http2Conn) readApp() {
	f, err := c.app.in.next()
	if err != nil && c.goOnWithoutApp() {
		return
	}
	for ; err == nil; f, err = c.app.in.next() {
		c.update(func() {
			c.fromAppLocked(f)
			c.awaitRoomLocked(c.caller)
		})
	}
	end := c.copyRest(c.caller, c.app, err)
	c.update(func() { c.endAppLocked(end) })
}

// goOnWithoutApp is for an application that does not speak HTTP/2. The developer's program may, so it
// reports whether the caller's first request is for that, and then keeps the refusal from the caller.
func (c *http2Conn) goOnWithoutApp() (alone bool) {
	c.update(func() {
		c.awaitLocked(greetingWait, func() bool { return c.lastStream != 0 || c.caller.readEnded })
		alone = c.isMixed() && len(c.appStreams) == 0
		if alone {
			c.app.readEnded = true
			c.leaveAppLocked()
		}
	})
	return alone
}

func (c *http2Conn) awaitRoomLocked(p *http2Peer) {
	for p.isFull() {
		c.changed.Wait()
	}
}

// copyRest passes on the input of src that is not made of readable frames, for dst to judge. err is
// what reading the next frame has returned. The result says how the input has ended.
func (c *http2Conn) copyRest(dst, src *http2Peer, err error) ending {
	unreadable := errors.Is(err, h2.ErrMalformed)
	if unreadable {
		c.router.Observe(PassedUnparsed)
	}
	if unreadable || len(src.in.buffered()) > 0 {
		c.update(func() { c.stopCheckingLocked(dst, unreadable) })
	}
	if unreadable {
		err = nil
	}
	for {
		c.update(func() {
			dst.write(src.in.buffered())
			c.awaitRoomLocked(dst)
		})
		src.in.start = len(src.in.buf)
		switch {
		case isEOF(err), errors.Is(err, os.ErrDeadlineExceeded):
			return endClose
		case err != nil:
			return endReset
		}
		err = src.in.fill(1)
	}
}

// stopCheckingLocked prepares dst for input that the router cannot follow.
func (c *http2Conn) stopCheckingLocked(dst *http2Peer, unreadable bool) {
	c.unchecked = true
	c.endDiversionsLocked()
	switch {
	case c.alone:
		c.closeLocked(http2.ErrCodeProtocol)
	case unreadable && c.isMixed():
		// dst has another table than the sender's, and might read other fields. No table has the index 0.
		dst.sendBlock(http2.FrameHeaders, 0, c.lastStream+2, []byte{0x80})
		dst.finish(endClose)
	}
	dst.opaque = true
}

func (c *http2Conn) endCallerLocked(end ending) {
	c.caller.readEnded = true
	c.endDiversionsLocked()
	c.app.finish(end)
	switch {
	case end == endReset && (c.alone || c.app.conn == nil):
		c.cancel()
	case c.alone:
		c.caller.finish(endClose)
	}
	c.checkGoneLocked(c.caller)
	c.changed.Broadcast()
}

// endAppLocked passes on the end of the application's connection. But an application that owes no response
// has probably found the connection idle, so diverted streams go on.
func (c *http2Conn) endAppLocked(end ending) {
	c.app.readEnded = true
	defer c.changed.Broadcast()
	if (len(c.streams) > 0 || c.awaitsGreeting()) && !c.isAppResponding() {
		c.leaveAppLocked()
		return
	}
	c.caller.finish(end)
	c.endDiversionsLocked()
	c.checkGoneLocked(c.app)
}

// leaveAppLocked lets the diverted streams finish without the application, and has the caller reconnect for others.
func (c *http2Conn) leaveAppLocked() {
	c.alone = true
	c.app.finish(endClose)
	clear(c.appStreams)
	c.greetLocked()
	c.sendGoAwayLocked(c.lastStream, encodeNumber(uint32(http2.ErrCodeNo)))
	c.askToReconnectLocked()
	c.changed.Broadcast()
}

func (c *http2Conn) isAppResponding() bool {
	for _, open := range c.appStreams {
		if open&responseHalf != 0 {
			return true
		}
	}
	return false
}

// checkGoneLocked resets the other side if p has closed and then been written to, as its kernel would have.
func (c *http2Conn) checkGoneLocked(p *http2Peer) {
	switch {
	case !p.readEnded || !p.writeFailed:
	case p == c.caller:
		c.cancel()
	case p == c.app && !c.alone:
		c.caller.finish(endReset)
	}
}

func (c *http2Conn) fromCallerLocked(f *frame) {
	isNew := f.Stream > c.lastStream && f.Stream%2 == 1
	switch _, isApps := c.appStreams[f.Stream]; {
	case f.Stream == 0:
		c.controlFromCallerLocked(f)
	case isNew && f.Type == http2.FrameHeaders:
		c.openLocked(f)
	case isApps || isNew || f.Stream%2 == 0 || !c.isMixed():
		c.trackLocked(f, requestHalf)
		c.passLocked(c.app, f)
	default:
		// The stream is diverted or closed. The application may never have heard of it.
		c.divertedFromCallerLocked(f)
	}
}

func (c *http2Conn) controlFromCallerLocked(f *frame) {
	switch {
	case f.Type == http2.FrameSettings && f.IsAck() && c.dropCallerAck:
		c.dropCallerAck = false
		return
	case f.Type == http2.FrameSettings && !f.IsAck():
		c.caller.applySettings(f)
		if c.alone {
			c.acked = true
			c.caller.send(f.Type, http2.FlagSettingsAck, 0, nil)
		}
	case f.Type == http2.FramePing && !f.IsAck() && (c.alone || c.explainsPing || len(c.streams) > 0):
		// gRPC servers end a connection for pings that their own streams do not explain.
		c.explainsPing = false
		c.caller.send(f.Type, http2.FlagPingAck, 0, f.Payload)
		return
	case f.Type == http2.FrameWindowUpdate:
		n := int(f.Number())
		repaid := min(n, c.debt)
		c.caller.window, c.debt = c.caller.window+n, c.debt-repaid
		c.changed.Broadcast()
		if repaid > 0 {
			c.app.sendCredit(0, n-repaid)
			return
		}
	}
	c.app.write(f.raw)
}

// openLocked routes a new stream.
func (c *http2Conn) openLocked(f *frame) {
	if c.lastStream == 0 {
		c.changed.Broadcast() // for goOnWithoutApp
	}
	c.lastStream = f.Stream
	if c.isShed() || c.memoryLevel() >= MemoryLow {
		c.letGoLocked()
	}
	// The caller will send a stream beyond lastAllowed again, and the application ignores it.
	if f.Stream <= c.lastAllowed {
		if d := c.route(f); d.To != c.to && !c.unchecked {
			c.divertLocked(f, d)
			return
		}
		c.appStreams[f.Stream], c.shared = requestHalf|responseHalf, true
		c.trackLocked(f, requestHalf)
	}
	c.passLocked(c.app, f)
}

// trackLocked notes what a frame in the given direction ends of a stream of the application.
func (c *http2Conn) trackLocked(f *frame, half halves) {
	switch {
	case f.Type == http2.FrameRSTStream, f.EndsStream() && c.appStreams[f.Stream]&^half == 0:
		delete(c.appStreams, f.Stream)
	case f.EndsStream():
		c.appStreams[f.Stream] &^= half
	case f.Type == http2.FramePushPromise && half == responseHalf:
		c.appStreams[f.Number()] = responseHalf
	}
}

// passLocked forwards a frame between the caller and the application.
func (c *http2Conn) passLocked(to *http2Peer, f *frame) {
	if f.HasFields() && c.isMixed() {
		to.sendBlock(f.Type, f.Flags, f.Stream, h2.EncodeFields(f.Payload, f.fields))
	} else {
		to.write(f.raw)
	}
}

func (c *http2Conn) fromAppLocked(f *frame) {
	defer c.trackLocked(f, responseHalf)
	switch {
	case f.Type == http2.FrameSettings && !f.IsAck():
		c.passSettingsLocked(f)
		return
	case f.Type == http2.FrameSettings && c.dropAppAck:
		c.dropAppAck = false
		return
	case f.Type == http2.FrameSettings:
		c.acked = true
	case f.Type == http2.FrameGoAway:
		c.passGoAwayLocked(f)
		return
	case f.Type == http2.FrameData && c.debt > 0 && f.Length > c.caller.window:
		c.passInPiecesLocked(f)
		return
	case f.Type == http2.FrameData:
		c.caller.window -= f.Length
	}
	c.passLocked(c.caller, f)
}

// passInPiecesLocked forwards data of the application as the caller's window allows.
func (c *http2Conn) passInPiecesLocked(f *frame) {
	c.appWaits = true
	for rest := f.Payload; c.caller.ending == endNotYet && !c.caller.readEnded; {
		n := c.caller.sendData(f.Flags, f.Stream, rest, len(rest))
		if n == len(rest) {
			break
		}
		rest = rest[n:]
		if n == 0 {
			c.changed.Wait()
		}
	}
	c.appWaits = false
	padding := f.Length - len(f.Payload) // which the caller has not seen, and will not give back
	c.app.sendCredit(0, padding)
	c.app.sendCredit(f.Stream, padding)
}
