package httproute

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"time"
)

const (
	// maxUnanswered is how many bytes are read from a caller whose own reading has stalled.
	maxUnanswered = 32 << 10
	// memoryTimeout is how long a frame waits at [MemoryExhausted]. Its connection then ends,
	// because callers that wait for each other would never free any memory.
	memoryTimeout = 10 * time.Second
	// memoryPoll is the interval at which such a frame checks the level.
	memoryPoll = 50 * time.Millisecond
)

var (
	errTooManySettings = errors.New("SETTINGS frame is too large")
	errNoMemory        = errors.New("process is out of memory")
)

// A frameReader passes a peer's frames to package net/http, which limits the size of heads, resets
// and queued replies by itself.
type frameReader struct {
	in *bufio.Reader
	// beforeFrame, if set, is called at the start of each frame and may delay it. It returns frames
	// to insert before it, or an error that ends the connection.
	beforeFrame func(kind byte, stream uint32) (insert string, err error)

	// inserted is read first, and then remaining bytes of in, before the next frame is inspected.
	inserted  string
	remaining int
}

func newFrameReader(src io.Reader) *frameReader { return &frameReader{in: bufio.NewReader(src)} }

func (r *frameReader) Read(p []byte) (int, error) {
	if r.remaining == 0 {
		if err := r.startFrame(); err != nil {
			return 0, err
		}
	}
	if r.inserted != "" {
		n := copy(p, r.inserted)
		r.inserted = r.inserted[n:]
		return n, nil
	}
	n, err := r.in.Read(p[:min(len(p), r.remaining)])
	r.remaining -= n
	return n, err
}

func (r *frameReader) startFrame() error {
	header, err := r.in.Peek(frameHeaderSize)
	if err != nil {
		return err
	}
	kind, stream, size := header[3], frameStream(header), frameLength(header)
	if kind == frameSettings {
		if size > maxSettings*settingSize {
			return errTooManySettings
		}
		frame, err := r.in.Peek(frameHeaderSize + size)
		if err != nil {
			return err
		}
		limitFrameSize(frame[frameHeaderSize:])
	}
	if r.beforeFrame != nil {
		r.inserted, err = r.beforeFrame(kind, stream)
		if err != nil {
			return err
		}
	}
	r.remaining = frameHeaderSize + size
	return nil
}

// limitFrameSize lowers the frame size that a peer's settings allow. Package net/http would
// give each upload a buffer of that size, up to 512 KiB.
func limitFrameSize(settings []byte) {
	for ; len(settings) >= settingSize; settings = settings[settingSize:] {
		value := binary.BigEndian.Uint32(settings[2:])
		// An invalid value stays, so that the peer gets its error.
		if binary.BigEndian.Uint16(settings) == settingMaxFrameSize && value < 1<<24 {
			binary.BigEndian.PutUint32(settings[2:], min(value, maxFrameSize))
		}
	}
}

// A frameGate decides which frames of a caller may take memory. A handler could not: a few hundred
// bytes can stand for a head of a megabyte, and package net/http keeps heads that no handler sees.
type frameGate struct {
	conn *http2Conn
	// lastStream is the newest stream that was admitted. Once shut is set, no other is.
	lastStream uint32
	shut       bool
}

// beforeFrame is the function of that name of a [frameReader].
func (g *frameGate) beforeFrame(kind byte, stream uint32) (insert string, err error) {
	switch {
	case kind != frameHeaders && kind != frameContinuation && kind != frameData:
		return "", nil
	case stream <= g.lastStream:
		return "", g.conn.awaitMemory()
	case kind != frameHeaders || g.shut:
		return "", nil // net/http discards it
	}
	level := g.conn.memoryLevel()
	if level >= MemoryLow || g.conn.isShed() {
		g.conn.requestReconnect()
	}
	if level == MemoryExhausted || g.conn.refusing.Load() {
		// In answer to a GOAWAY frame, net/http tells the caller which streams it has accepted.
		// It finishes these streams and ignores all later streams.
		g.shut = true
		return shutdownNotice, nil
	}
	g.lastStream = stream
	return "", nil
}

// awaitMemory returns nil once the process has room to read more of the caller's requests.
func (c *http2Conn) awaitMemory() error {
	for waited := time.Duration(0); c.memoryLevel() == MemoryExhausted; waited += memoryPoll {
		if waited >= memoryTimeout {
			c.router.Observe(Overloaded)
			return errNoMemory
		}
		select {
		case <-time.After(memoryPoll):
		case <-c.closed:
			return net.ErrClosed
		case <-c.ctx.Done():
			return c.ctx.Err()
		}
	}
	return nil
}

// A pacedInput reads the caller's frames no faster than the caller reads the replies.
type pacedInput struct {
	src io.Reader
	out *batchConn
	// unanswered counts the bytes read while the output was stalled.
	unanswered int
}

func (in *pacedInput) Read(p []byte) (int, error) {
	// Replies, such as those to pings, would pile up for a caller that does not read.
	if !in.out.isFull() {
		in.unanswered = 0
	} else if in.unanswered > maxUnanswered {
		in.out.awaitProgress()
		in.unanswered = 0
	}
	n, err := in.src.Read(p)
	in.unanswered += n
	return n, err
}
