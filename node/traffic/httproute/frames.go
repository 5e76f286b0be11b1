package httproute

import (
	"io"
	"sync/atomic"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/h2"
)

const (
	http2Preface = http2.ClientPreface
	// Sizes of RFC 9113, in bytes.
	defaultWindow, maxWindow, maxFrameSize = 65535, 1<<31 - 1, 1<<24 - 1

	// maxFieldBlock bounds the bytes of a head that are decoded, and the table that compresses heads.
	// It is four times what Go's servers allow, and other servers allow less.
	maxFieldBlock = 4 << 20
	// A read buffer grows from minReadBuffer while reads fill it. Only a large frame takes it beyond keptReadBuffer.
	minReadBuffer, keptReadBuffer = 2 << 10, 64 << 10
)

// A frame is an h2.Frame whose Payload also holds the content of DATA. Its slices are valid until the next read.
type frame struct {
	h2.Frame
	// raw is the frame as received.
	raw    []byte
	fields []hpack.HeaderField
}

// field returns the value of the first field with the given name.
func (f *frame) field(name string) string {
	for _, field := range f.fields {
		if field.Name == name {
			return field.Value
		}
	}
	return ""
}

// isSettingsFrame reports whether b starts like the first frame of an HTTP/2 peer.
func isSettingsFrame(b []byte) bool {
	if len(b) < h2.HeaderSize {
		return false
	}
	h := h2.ParseHeader(b)
	return h.Type == http2.FrameSettings && !h.IsAck() && h.IsUsual()
}

// A frameReader reads the frames of one peer, and keeps their bytes.
type frameReader struct {
	src io.Reader
	// maxSize limits the payload of a frame, and maxTable the table that compresses heads. They may grow during a read.
	maxSize, maxTable atomic.Int64
	// buf[start:] is read but not consumed. Its first scanned bytes belong to the current frame.
	buf            []byte
	start, scanned int
	// started is set once the first frame, which must be SETTINGS, has been read.
	started bool

	frame   frame
	scanner h2.Scanner
	decoder h2.Decoder
	emit    func(hpack.HeaderField)
	// decoded is the size of frame.fields, as RFC 7541 counts it.
	decoded int
}

func newFrameReader(src io.Reader) *frameReader {
	r := &frameReader{src: src, buf: make([]byte, 0, minReadBuffer)}
	r.scanner = h2.Scanner{Keep: maxFieldBlock, Accept: r.accept}
	r.allow(h2.DefaultFrameSize, h2.DefaultTableSize)
	r.emit = func(field hpack.HeaderField) {
		if r.decoded <= maxFieldBlock {
			r.decoded += int(field.Size())
			r.frame.fields = append(r.frame.fields, field)
		}
	}
	return r
}

func (r *frameReader) accept(h h2.Header) bool {
	isTooLarge := int64(h.Length) > r.maxSize.Load() || (h.Type != http2.FrameData && r.scanned+h.Length > maxFieldBlock)
	return !isTooLarge && (r.started || h.Type == http2.FrameSettings)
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
	if err := r.scanFrame(); err != nil {
		return nil, err
	}
	if f.Type == http2.FrameData {
		f.Payload = f.Content(f.raw[h2.HeaderSize:])
	} else if f.HasFields() {
		r.decoder.MaxTable = int(r.maxTable.Load())
		if _, err := r.decoder.Decode(&f.Frame, r.emit); err != nil || r.decoded > maxFieldBlock {
			return nil, h2.ErrMalformed
		}
	}
	r.start, r.started = r.start+len(f.raw), true
	return f, nil
}

// scanFrame reads until a frame and its CONTINUATION frames are buffered, and puts them in r.frame.
func (r *frameReader) scanFrame() error {
	for r.scanned = 0; ; {
		if err := r.fill(r.scanned + 1); err != nil {
			return err
		}
		found, rest, err := r.scanner.Scan(r.buffered()[r.scanned:])
		if err != nil {
			return err
		}
		r.scanned = len(r.buffered()) - len(rest)
		if found != nil {
			r.frame.Frame, r.frame.raw = *found, r.buffered()[:r.scanned]
			return nil
		}
	}
}
