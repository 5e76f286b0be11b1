package httproute

import (
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"sync/atomic"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// Sizes and defaults of RFC 9113, in bytes.
const (
	frameHeaderSize  = 9
	settingSize      = 6
	defaultFrameSize = 16 << 10
	defaultWindow    = 65535
	defaultTableSize = 4096
)

const (
	http2Preface = http2.ClientPreface
	maxStreamID  = 1<<31 - 1
	maxWindow    = 1<<31 - 1
	maxFrameSize = 1<<24 - 1

	// maxFieldBlock bounds the bytes of a head that are decoded, and the table that compresses heads.
	// It is four times what Go's servers allow, and other servers allow less.
	maxFieldBlock = 4 << 20
	// A read buffer grows from minReadBuffer while reads fill it. Only a large frame takes it beyond keptReadBuffer.
	minReadBuffer, keptReadBuffer = 2 << 10, 64 << 10
)

var errBadFrame = errors.New("frame is malformed or too large")

// A frame is an HTTP/2 frame, together with its CONTINUATION frames. Its slices are valid until the next read.
type frame struct {
	kind   http2.FrameType
	flags  http2.Flags
	stream uint32
	// raw is the frame as received.
	raw []byte
	// payload has no padding. Of a frame with fields, it holds only the priority or the promised stream.
	payload []byte
	fields  []hpack.HeaderField
}

func (f *frame) hasFields() bool {
	return f.kind == http2.FrameHeaders || f.kind == http2.FramePushPromise
}

func (f *frame) endsStream() bool {
	return (f.kind == http2.FrameData || f.kind == http2.FrameHeaders) && f.flags.Has(http2.FlagDataEndStream)
}

func (f *frame) isAck() bool { return f.flags.Has(http2.FlagSettingsAck) }

// flowSize returns the bytes of a DATA frame that count against windows, which include its padding.
func (f *frame) flowSize() int { return len(f.raw) - frameHeaderSize }

// number returns the stream ID or the increment that starts the payload.
func (f *frame) number() uint32 { return binary.BigEndian.Uint32(f.payload) & maxStreamID }

// field returns the value of the first field with the given name.
func (f *frame) field(name string) string {
	for _, field := range f.fields {
		if field.Name == name {
			return field.Value
		}
	}
	return ""
}

// hasValidSize reports whether the payload has the parts that the router reads.
func (f *frame) hasValidSize() bool {
	n := len(f.payload)
	switch f.kind {
	case http2.FrameRSTStream, http2.FrameWindowUpdate:
		return n == 4
	case http2.FramePriority:
		return n == 5
	case http2.FramePing:
		return n == 8
	case http2.FrameGoAway:
		return n >= 8
	case http2.FrameSettings:
		return n%settingSize == 0
	}
	return true
}

func frameLength(header []byte) int { return int(header[0])<<16 | int(header[1])<<8 | int(header[2]) }

func frameStream(header []byte) uint32 { return binary.BigEndian.Uint32(header[5:]) & maxStreamID }

// isSettingsFrame reports whether b starts like the first frame of an HTTP/2 peer.
func isSettingsFrame(b []byte) bool {
	return len(b) >= frameHeaderSize && frameLength(b)%settingSize == 0 && frameLength(b) <= defaultFrameSize &&
		http2.FrameType(b[3]) == http2.FrameSettings && string(b[4:frameHeaderSize]) == "\x00\x00\x00\x00\x00"
}

// A frameReader reads the frames of one peer. Unlike http2.Framer, it keeps their bytes, and leaves
// it to their receiver to judge them.
type frameReader struct {
	src io.Reader
	// maxSize limits the payload of a frame, and maxTable the table that compresses heads. They may grow during a read.
	maxSize, maxTable atomic.Int64
	// buf[start:] is read but not consumed.
	buf   []byte
	start int
	// started is set once the first frame, which must be SETTINGS, has been read.
	started bool

	frame   frame
	decoder *hpack.Decoder
	// decoded is the size of frame.fields, as RFC 7541 counts it.
	decoded int
}

func newFrameReader(src io.Reader) *frameReader {
	r := &frameReader{src: src, buf: make([]byte, 0, minReadBuffer)}
	r.allow(defaultFrameSize, defaultTableSize)
	r.decoder = hpack.NewDecoder(defaultTableSize, func(field hpack.HeaderField) {
		if r.decoded <= maxFieldBlock {
			r.decoded += int(field.Size())
			r.frame.fields = append(r.frame.fields, field)
		}
	})
	return r
}

// allow raises the limits. They never fall, because frames may be on their way.
func (r *frameReader) allow(frameSize, tableSize int) {
	r.maxSize.Store(max(r.maxSize.Load(), int64(frameSize)))
	r.maxTable.Store(max(r.maxTable.Load(), int64(min(tableSize, maxFieldBlock))))
}

// buffered returns the input that has not been consumed. After an error, it starts with the frame that failed.
func (r *frameReader) buffered() []byte { return r.buf[r.start:] }

// fill reads until n bytes are buffered. The buffer grows with the bytes that arrive, not with those announced.
func (r *frameReader) fill(n int) error {
	for len(r.buffered()) < n {
		rest, size := r.buffered(), cap(r.buf)
		switch {
		case len(rest) == size, len(r.buf) == size && size < keptReadBuffer:
			r.buf = append(make([]byte, 0, 2*size), rest...)
		case len(rest) == 0 && size > keptReadBuffer && len(r.buf) < keptReadBuffer:
			r.buf = make([]byte, 0, minReadBuffer)
		case r.start > 0:
			r.buf = append(r.buf[:0], rest...)
		}
		r.start = 0
		got, err := io.ReadAtLeast(r.src, r.buf[len(r.buf):cap(r.buf)], 1)
		r.buf = r.buf[:len(r.buf)+got]
		if err != nil {
			return err
		}
	}
	return nil
}

// next returns the next frame.
func (r *frameReader) next() (*frame, error) {
	const keptFields = 64
	f := &r.frame
	clear(f.fields)
	if cap(f.fields) > keptFields {
		f.fields = nil
	}
	*f, r.decoded = frame{fields: f.fields[:0]}, 0
	end, err := r.fillFrames()
	if err != nil {
		return nil, err
	}
	f.raw = r.buffered()[:end]
	f.kind, f.flags, f.stream = http2.FrameType(f.raw[3]), http2.Flags(f.raw[4]), frameStream(f.raw)
	if err := r.parsePayload(); err != nil {
		return nil, err
	}
	r.start, r.started = r.start+end, true
	return f, nil
}

// fillFrames buffers a frame with its CONTINUATION frames, and returns their size.
func (r *frameReader) fillFrames() (end int, err error) {
	for more := true; more; {
		if err := r.fill(end + frameHeaderSize); err != nil {
			return 0, err
		}
		header := r.buffered()[end:]
		kind, size := http2.FrameType(header[3]), frameLength(header)
		inBlock := kind == http2.FrameHeaders || kind == http2.FramePushPromise || kind == http2.FrameContinuation
		switch {
		case int64(size) > r.maxSize.Load(), !r.started && kind != http2.FrameSettings:
			return 0, errBadFrame
		case (kind == http2.FrameContinuation) != (end > 0), frameStream(header) != frameStream(r.buffered()):
			return 0, errBadFrame
		case inBlock && end+size > maxFieldBlock:
			return 0, errBadFrame
		}
		more = inBlock && !http2.Flags(header[4]).Has(http2.FlagHeadersEndHeaders)
		end += frameHeaderSize + size
		if err := r.fill(end); err != nil {
			return 0, err
		}
	}
	return end, nil
}

func (r *frameReader) parsePayload() error {
	f := &r.frame
	end := frameHeaderSize + frameLength(f.raw)
	p := f.raw[frameHeaderSize:end]
	if (f.kind == http2.FrameData || f.hasFields()) && f.flags.Has(http2.FlagDataPadded) {
		if len(p) == 0 || int(p[0]) >= len(p) {
			return errBadFrame
		}
		p = p[1 : len(p)-int(p[0])]
	}
	fixed := len(p)
	switch {
	case f.kind == http2.FramePushPromise:
		fixed = 4
	case f.kind == http2.FrameHeaders && f.flags.Has(http2.FlagHeadersPriority):
		fixed = 5
	case f.kind == http2.FrameHeaders:
		fixed = 0
	}
	f.payload = p[:min(fixed, len(p))]
	switch {
	case fixed > len(p), !f.hasValidSize():
		return errBadFrame
	case !f.hasFields():
		return nil
	}
	block := slices.Clip(p[fixed:])
	for rest := f.raw[end:]; len(rest) > 0; rest = rest[frameHeaderSize+frameLength(rest):] {
		block = append(block, rest[frameHeaderSize:][:frameLength(rest)]...)
	}
	return r.decode(block)
}

func (r *frameReader) decode(block []byte) error {
	r.decoder.SetAllowedMaxDynamicTableSize(uint32(r.maxTable.Load()))
	// A block may start with two updates of the table's size, but package hpack accepts only one.
	n := sizeUpdateLength(block)
	for _, part := range [][]byte{block[:n], block[n:]} {
		if _, err := r.decoder.Write(part); err != nil || r.decoder.Close() != nil || r.decoded > maxFieldBlock {
			return errBadFrame
		}
	}
	return nil
}

// sizeUpdateLength returns the length of the update of the table's size that starts block, or 0 (RFC 7541, section 6.3).
func sizeUpdateLength(block []byte) int {
	switch {
	case len(block) == 0 || block[0]&0xe0 != 0x20:
		return 0
	case block[0] != 0x3f:
		return 1
	}
	_, n := binary.Uvarint(block[1:])
	return 1 + max(n, 0)
}
