package http1

import (
	"bytes"
	"errors"
	"io"
	"sync"
)

// MaxHead is the size limit in bytes of a head, a chunk line and a trailer line.
const MaxHead = 64 << 10

// idleBuffer is the size of the buffer that a Reader keeps between messages.
const idleBuffer = 4 << 10

var largeBuffers = sync.Pool{New: func() any { return new([MaxHead]byte) }}

// A Reader reads the messages of one direction of a connection. After reading a head,
// call [Reader.CopyMessage] to advance to the next one.
type Reader struct {
	src io.Reader
	// buf[start:parsed] is parsed but not copied, and buf[parsed:end] is not parsed.
	buf                []byte
	start, parsed, end int
	idle               [idleBuffer]byte
}

// NewReader returns a Reader that reads from src.
func NewReader(src io.Reader) *Reader {
	r := &Reader{src: src}
	r.buf = r.idle[:]
	return r
}

// Buffered returns the bytes that were read but not yet copied or skipped.
func (r *Reader) Buffered() []byte { return r.buf[r.start:r.end] }

// Fill adds at least one byte to the buffer, which holds up to [MaxHead] bytes. It may
// be called again after a timeout.
func (r *Reader) Fill() error {
	data := r.Buffered()
	grow := r.end == len(r.buf) && len(r.buf) < MaxHead
	if grow {
		r.buf = largeBuffers.Get().(*[MaxHead]byte)[:]
	}
	if len(data) == len(r.buf) {
		return ErrTooLarge
	}
	if grow || r.start > 0 {
		r.start, r.parsed, r.end = 0, r.parsed-r.start, copy(r.buf, data)
	}
	n, err := io.ReadAtLeast(r.src, r.buf[r.end:], 1)
	r.end += n
	return err
}

// ReadRequest reads the next head into req. The error is an [*Error] or that of the source.
func (r *Reader) ReadRequest(req *Request) error {
	req.Reset()
	raw, err := r.readHead(true)
	if err != nil {
		return err
	}
	return req.parse(raw)
}

// ReadResponse reads the next head into resp. The error is an [*Error] or that of the source.
func (r *Reader) ReadResponse(resp *Response) error {
	resp.DropFields()
	*resp = Response{Head: Head{Fields: resp.Fields}}
	raw, err := r.readHead(false)
	if err != nil {
		return err
	}
	return resp.parse(raw)
}

func (r *Reader) readHead(request bool) ([]byte, error) {
	if r.start == r.end {
		if len(r.buf) == MaxHead {
			largeBuffers.Put((*[MaxHead]byte)(r.buf))
		}
		r.buf, r.start, r.parsed, r.end = r.idle[:], 0, 0, 0
	}
	for started := false; ; {
		if !request && !started {
			if err := r.checkResponseStart(); err != nil {
				return nil, err
			}
		}
		line, err := r.readLine(nil, false)
		if err != nil {
			return nil, err
		}
		if started && len(line) == 0 {
			return r.buf[r.start:r.parsed], nil
		}
		started = len(line) > 0
	}
}

// checkResponseStart detects other protocols without waiting for the end of a line.
func (r *Reader) checkResponseStart() error {
	if r.parsed == r.end {
		if err := r.Fill(); err != nil {
			return err
		}
	}
	const prefix = "HTTP/1."
	b := r.buf[r.parsed:min(r.end, r.parsed+len(prefix))]
	if b[0] != '\r' && b[0] != '\n' && string(b) != prefix[:len(b)] {
		return errStatusLine
	}
	return nil
}

// readLine returns the next line without its end. Before it waits for input, it
// flushes to w unless that is nil.
func (r *Reader) readLine(w io.Writer, needCR bool) ([]byte, error) {
	for searched := 0; ; {
		rest := r.buf[r.parsed:r.end]
		if i := bytes.IndexByte(rest[searched:], '\n'); i >= 0 {
			r.parsed += searched + i + 1
			line, hasCR := bytes.CutSuffix(rest[:searched+i], []byte("\r"))
			if needCR && !hasCR {
				return nil, errLineEnd
			}
			return line, nil
		}
		searched = len(rest)
		if err := r.flushAndFill(w); err != nil {
			return nil, err
		}
	}
}

// SkipHead makes the next CopyMessage omit the head.
func (r *Reader) SkipHead() { r.start = r.parsed }

// CopyMessage writes the head that was just read and its body to w, exactly as they
// were received and without waiting for more input than a line. Malformed chunk
// framing is an [*Error] and is not written. A truncated body is [io.ErrUnexpectedEOF].
func (r *Reader) CopyMessage(w io.Writer, bodyLength int64) (err error) {
	switch bodyLength {
	case Chunked:
		err = r.copyChunks(w)
	case UntilClose:
		if err = r.copyBytes(w, 1<<63-1); errors.Is(err, io.EOF) {
			return nil
		}
	default:
		err = r.copyBytes(w, bodyLength)
	}
	switch {
	case err == nil:
		return r.flush(w)
	case errors.Is(err, io.EOF):
		return io.ErrUnexpectedEOF
	}
	return err
}

func (r *Reader) copyBytes(w io.Writer, n int64) error {
	for {
		step := min(n, int64(r.end-r.parsed))
		r.parsed += int(step)
		n -= step
		if n == 0 {
			return nil
		}
		if err := r.flushAndFill(w); err != nil {
			return err
		}
	}
}

func (r *Reader) copyChunks(w io.Writer) error {
	for {
		line, err := r.readLine(w, true)
		if err != nil {
			return err
		}
		size, ok := parseChunkSize(line)
		if !ok {
			return errChunk
		}
		if size == 0 {
			return r.copyTrailers(w)
		}
		if err := r.copyBytes(w, size); err != nil {
			return err
		}
		if line, err = r.readLine(w, true); err != nil {
			return err
		}
		if len(line) > 0 {
			return errChunk
		}
	}
}

func (r *Reader) copyTrailers(w io.Writer) error {
	for {
		line, err := r.readLine(w, true)
		if err != nil || len(line) == 0 {
			return err
		}
		if _, ok := parseField(line); !ok {
			return errField
		}
	}
}

func (r *Reader) flushAndFill(w io.Writer) error {
	if err := r.flush(w); err != nil {
		return err
	}
	return r.Fill()
}

func (r *Reader) flush(w io.Writer) error {
	if w == nil || r.start == r.parsed {
		return nil
	}
	_, err := w.Write(r.buf[r.start:r.parsed])
	r.start = r.parsed
	return err
}
