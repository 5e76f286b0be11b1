package httproute

import (
	"bytes"
	"encoding/binary"
	"io"
	"math"
	"net"
	"sync"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
	"trivet/tunnel"
)

// maxUnsent is the number of bytes that may wait for a peer before their sender has to wait too.
const maxUnsent = 64 << 10

var outputBuffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// An http2Peer is the router's end of an HTTP/2 connection. One goroutine reads it, and one writes it.
type http2Peer struct {
	rw    io.ReadWriter // of conn
	guard tunnel.ResetGuard
	in    *frameReader

	// The http2Conn's mutex guards the remaining fields.
	conn net.Conn      // nil until it is dialed
	out  *bytes.Buffer // nil if empty
	// writable is signaled when out or ending changes.
	writable sync.Cond
	// ending says what follows out. Once it is set, further output is discarded.
	ending ending
	// opaque is set once the output is copied without regard to frames, so that none can be inserted.
	opaque bool
	// readEnded and writeFailed together mean that the peer is gone.
	readEnded, writeFailed bool

	// hasSettings is set once the peer has sent its first settings.
	hasSettings bool
	// window is that of the connection, for data to the peer.
	window                                                       int
	streamWindow, frameSize, tableSize, maxStreams, maxFieldList int
}

func (c *http2Conn) newPeer() *http2Peer {
	p := &http2Peer{window: defaultWindow, streamWindow: defaultWindow, maxStreams: math.MaxInt32, maxFieldList: math.MaxInt32}
	p.writable.L = &c.mu
	p.in = newFrameReader(p)
	return p
}

// attach gives the peer its connection, from which prefix has been read.
func (p *http2Peer) attach(conn net.Conn, prefix []byte) {
	p.conn, p.rw, p.in.buf = conn, newSocketIO(conn, new(inputFlag)), append(p.in.buf, prefix...)
}

func (p *http2Peer) Read(b []byte) (int, error) {
	n, err := p.rw.Read(b)
	return n, p.guard.ReadError(p.conn, err)
}

func (p *http2Peer) applySettings(f *frame) {
	p.hasSettings = true
	for _, setting := range parseSettings(f) {
		value := int(min(setting.Val, math.MaxInt32))
		switch setting.ID {
		case http2.SettingInitialWindowSize:
			p.streamWindow = value
		case http2.SettingMaxConcurrentStreams:
			p.maxStreams = value
		case http2.SettingMaxHeaderListSize:
			p.maxFieldList = value
		case http2.SettingHeaderTableSize:
			p.tableSize = value
		case http2.SettingMaxFrameSize:
			p.frameSize = value
		}
	}
}

func (p *http2Peer) unsent() int {
	if p.out == nil {
		return 0
	}
	return p.out.Len()
}

func (p *http2Peer) isFull() bool { return p.ending == endNotYet && p.unsent() >= maxUnsent }

// write queues b without waiting.
func (p *http2Peer) write(b []byte) {
	if p.ending != endNotYet || p.writeFailed || len(b) == 0 {
		return
	}
	if p.out == nil {
		p.out = outputBuffers.Get().(*bytes.Buffer)
		p.writable.Signal()
	}
	p.out.Write(b)
}

// finish ends the output after what is queued.
func (p *http2Peer) finish(e ending) {
	if p.ending == endNotYet {
		p.ending = e
		p.writable.Signal()
	}
	if e == endReset && p.conn != nil {
		_ = p.conn.SetWriteDeadline(time.Now().Add(tunnel.DrainTimeout))
	}
}

func (p *http2Peer) send(kind http2.FrameType, flags http2.Flags, stream uint32, payload []byte) {
	if p.opaque {
		return
	}
	header := h2.Header{Length: len(payload), Type: kind, Flags: flags, Stream: stream}
	p.write(header.Append(make([]byte, 0, h2.HeaderSize)))
	p.write(payload)
}

func (p *http2Peer) sendSettings(settings ...http2.Setting) {
	var payload []byte
	for _, s := range settings {
		payload = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint16(payload, uint16(s.ID)), s.Val)
	}
	p.send(http2.FrameSettings, 0, 0, payload)
}

func (p *http2Peer) sendReset(stream uint32, code http2.ErrCode) {
	p.send(http2.FrameRSTStream, 0, stream, encodeNumber(uint32(code)))
}

// sendCredit lets the peer send n more bytes on a stream, or on the connection if that is 0.
func (p *http2Peer) sendCredit(stream uint32, n int) {
	if n > 0 {
		p.send(http2.FrameWindowUpdate, 0, stream, encodeNumber(uint32(n)))
	}
}

// sendBlock sends a frame with fields, and as many CONTINUATION frames as the payload needs.
func (p *http2Peer) sendBlock(kind http2.FrameType, flags http2.Flags, stream uint32, payload []byte) {
	flags &^= http2.FlagHeadersEndHeaders | http2.FlagHeadersPadded
	for len(payload) > h2.DefaultFrameSize {
		p.send(kind, flags, stream, payload[:h2.DefaultFrameSize])
		kind, flags, payload = http2.FrameContinuation, 0, payload[h2.DefaultFrameSize:]
	}
	p.send(kind, flags|http2.FlagHeadersEndHeaders, stream, payload)
}

// sendData sends up to limit bytes of data, within the connection's window, and returns how many.
// flags go with the last byte.
func (p *http2Peer) sendData(flags http2.Flags, stream uint32, data []byte, limit int) int {
	n := max(0, min(len(data), limit, p.window, h2.DefaultFrameSize))
	switch {
	case n == len(data):
		p.send(http2.FrameData, flags&http2.FlagDataEndStream, stream, data)
	case n > 0:
		p.send(http2.FrameData, 0, stream, data[:n])
	}
	p.window -= n
	return n
}

func encodeNumber(n uint32) []byte { return binary.BigEndian.AppendUint32(make([]byte, 0, 4), n) }

// writeOutput writes what is queued for p until that ends, and returns how it does.
func (c *http2Conn) writeOutput(p *http2Peer) ending {
	c.mu.Lock()
	defer c.mu.Unlock()
	for p.out != nil || p.ending == endNotYet {
		batch := p.out
		if batch == nil {
			p.writable.Wait()
			continue
		}
		p.out = nil
		c.pumpLocked()
		c.changed.Broadcast()
		var err error
		runUnlocked(&c.mu, func() { _, err = p.guard.Write(func() (int, error) { return p.rw.Write(batch.Bytes()) }) })
		batch.Reset()
		outputBuffers.Put(batch)
		if err != nil {
			// The peer may have sent a response first, so it is for its reader to report the failure.
			p.writeFailed = true
			c.checkGoneLocked(p)
		}
	}
	return p.ending
}
