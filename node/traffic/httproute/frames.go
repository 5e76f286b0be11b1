package httproute

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"runtime"
	"sync"

	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// Wire constants from RFC 9113.
const (
	http2Preface    = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	frameHeaderSize = 9

	frameData         = 0x0
	frameHeaders      = 0x1
	frameReset        = 0x3
	frameSettings     = 0x4
	frameGoAway       = 0x7
	frameContinuation = 0x9

	flagEndStream  = 0x1
	flagEndHeaders = 0x4

	settingSize         = 6
	settingMaxFrameSize = 0x5
	// maxSettings is the limit of net/http's server for one frame.
	maxSettings = 100

	// shutdownNotice is a GOAWAY frame with the highest stream ID. Unlike the frame that
	// net/http sends, it refuses no request that is already on its way (section 6.8).
	shutdownNotice = "\x00\x00\x08\x07\x00\x00\x00\x00\x00" + "\x7f\xff\xff\xff\x00\x00\x00\x00"
)

func frameLength(header []byte) int { return int(header[0])<<16 | int(header[1])<<8 | int(header[2]) }

func frameStream(header []byte) uint32 { return binary.BigEndian.Uint32(header[5:]) &^ (1 << 31) }

// isSettingsFrame reports whether b starts like the first frame of an HTTP/2 peer.
func isSettingsFrame(b []byte) bool {
	return len(b) >= frameHeaderSize && frameLength(b)%settingSize == 0 && frameLength(b) <= maxSettings*settingSize &&
		b[3] == frameSettings && string(b[4:frameHeaderSize]) == "\x00\x00\x00\x00\x00"
}

// A frameTracker follows the frame boundaries in one direction of a connection.
type frameTracker struct {
	header [frameHeaderSize]byte
	// have counts the bytes of an incomplete header, and remaining those of the payload that are
	// still to come. At most one is nonzero, and neither is between frames.
	have, remaining int
	// mayFollow is set if a GOAWAY frame may follow the last frame.
	mayFollow, sawGoAway bool
	// resetCodes holds the error codes for coming RST_STREAM frames, by stream ID.
	resetCodes map[uint32]byte
}

// advance consumes output and returns it with resetCodes applied.
func (t *frameTracker) advance(out []byte) []byte {
	for p := out; len(p) > 0; {
		skip := min(t.remaining, len(p))
		// The error code is the last byte of an RST_STREAM frame.
		if skip > 0 && skip == t.remaining && t.header[3] == frameReset {
			stream := frameStream(t.header[:])
			if code, ok := t.resetCodes[stream]; ok {
				delete(t.resetCodes, stream)
				out = bytes.Clone(out) // a Write must not modify its argument
				out[len(out)-len(p)+skip-1] = code
			}
		}
		n := copy(t.header[t.have:], p[skip:])
		t.remaining, t.have, p = t.remaining-skip, t.have+n, p[skip+n:]
		if t.have == frameHeaderSize {
			kind, flags := t.header[3], t.header[4]
			t.have, t.remaining = 0, frameLength(t.header[:])
			// No frame may interrupt a header block (RFC 9113, section 4.3).
			hasFields := kind == frameHeaders || kind == frameContinuation
			t.mayFollow = !hasFields || flags&flagEndHeaders != 0
			t.sawGoAway = t.sawGoAway || kind == frameGoAway
		}
	}
	return out
}

func (t *frameTracker) canInsertGoAway() bool {
	return t.mayFollow && !t.sawGoAway && t.have+t.remaining == 0
}

// maxBatch is the number of unsent bytes at which writes to a batchConn block.
const maxBatch = 64 << 10

var batches = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// A batchConn combines writes. Package net/http makes a system call for almost every
// HTTP/2 frame, which would be most of the cost of a gRPC call.
type batchConn struct {
	net.Conn

	mu      sync.Mutex
	changed sync.Cond
	batch   *bytes.Buffer // guarded by mu; nil if empty
	err     error         // guarded by mu
	taken   uint64        // guarded by mu; counts the batches that flushLoop has taken
}

// newBatchConn wraps conn. The caller must run flushLoop.
func newBatchConn(conn net.Conn) *batchConn {
	c := &batchConn{Conn: conn}
	c.changed.L = &c.mu
	return c
}

// Read, like Write, runs on a goroutine of net/http that does not recover.
func (c *batchConn) Read(p []byte) (_ int, err error) {
	defer panics.RecoverTo(&err)
	return c.Conn.Read(p)
}

func (c *batchConn) Write(p []byte) (_ int, err error) {
	defer panics.RecoverTo(&err)
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.isFullLocked() {
		c.changed.Wait()
	}
	if c.err != nil {
		return 0, c.err
	}
	if c.batch == nil {
		c.batch = batches.Get().(*bytes.Buffer)
		c.changed.Broadcast()
	}
	return c.batch.Write(p)
}

func (c *batchConn) isFullLocked() bool {
	return c.err == nil && c.batch != nil && c.batch.Len() >= maxBatch
}

// isFull reports whether a write would block.
func (c *batchConn) isFull() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.isFullLocked()
}

// awaitProgress returns once a write would not block, or the peer has read another batch.
func (c *batchConn) awaitProgress() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for taken := c.taken; c.isFullLocked() && c.taken == taken; {
		c.changed.Wait()
	}
}

// flushLoop returns when writes are stopped and the remaining data is sent.
func (c *batchConn) flushLoop() {
	defer panics.Recover(func(err error) {
		c.stopWrites(err)
		tunnel.Reset(c.Conn)
	})
	for batch := c.nextBatch(); batch != nil; batch = c.nextBatch() {
		if _, err := batch.WriteTo(c.Conn); err != nil {
			c.stopWrites(err)
			return
		}
		batches.Put(batch)
	}
}

func (c *batchConn) nextBatch() *bytes.Buffer {
	c.mu.Lock()
	for c.batch == nil && c.err == nil {
		c.changed.Wait()
	}
	c.mu.Unlock()
	runtime.Gosched() // let the writers that are ready join this batch
	c.mu.Lock()
	defer c.mu.Unlock()
	batch := c.batch
	c.batch = nil
	c.taken++
	c.changed.Broadcast()
	return batch
}

func (c *batchConn) stopWrites(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
	c.changed.Broadcast()
}

func (c *batchConn) Close() error {
	c.stopWrites(net.ErrClosed)
	return c.Conn.Close()
}

// A serverConn is the caller's connection as the HTTP/2 server sees it.
type serverConn struct {
	*batchConn
	in io.Reader
	// onClose takes the place of Close, so that unsent frames are not lost.
	onClose func()

	writeMu    sync.Mutex
	frames     frameTracker // guarded by writeMu
	wantNotice bool         // guarded by writeMu
}

// Read, like Write, runs on a goroutine of net/http that does not recover.
func (c *serverConn) Read(p []byte) (_ int, err error) {
	defer panics.RecoverTo(&err)
	return c.in.Read(p)
}

func (c *serverConn) Write(p []byte) (_ int, err error) {
	defer panics.RecoverTo(&err)
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	defer c.insertNoticeLocked()
	return c.batchConn.Write(c.frames.advance(p))
}

// setResetCode replaces the error code in the stream's next RST_STREAM frame.
func (c *serverConn) setResetCode(stream uint32, code byte) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	// An entry stays behind if the caller resets the stream first.
	if c.frames.resetCodes == nil || len(c.frames.resetCodes) > maxStreams {
		c.frames.resetCodes = map[uint32]byte{}
	}
	c.frames.resetCodes[stream] = code
}

// sendShutdownNotice sends the notice at the next frame boundary.
func (c *serverConn) sendShutdownNotice() {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	c.wantNotice = true
	c.insertNoticeLocked()
}

func (c *serverConn) insertNoticeLocked() {
	if c.wantNotice && c.frames.canInsertGoAway() {
		c.frames.sawGoAway = true
		_, _ = c.batchConn.Write([]byte(shutdownNotice)) // the next write repeats an error
	}
}

func (c *serverConn) Close() error {
	c.stopWrites(net.ErrClosed)
	c.onClose()
	return nil
}
