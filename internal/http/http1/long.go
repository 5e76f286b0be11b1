package http1

import (
	"bytes"
	"errors"
	"io"
)

// The parts of a line that are kept when it exceeds the buffer. They hold a field's name, and
// a request line's method and version.
const longLineStart, longLineEnd = 128, 16

// maxFraming bounds the request line and the framing fields that are kept of a long head, in bytes.
const maxFraming = 4 << 10

// CopyLongHead continues after ReadRequest has returned [ErrTooLarge] or timed out. It writes the
// head to w as it arrives, and leaves the final empty line to CopyMessage, so a malformed or
// ambiguous head never arrives whole. req gets only the method and the fields that frame the message.
func (r *Reader) CopyLongHead(w io.Writer, req *Request) error {
	r.parsed = r.start
	var short []byte
	for len(short) < maxFraming {
		line, shortened, err := r.readLongLine(w)
		if err != nil {
			return err
		}
		field, valid := parseField(line)
		switch {
		case len(short) == 0 && len(line) == 0:
			continue // empty lines may precede a request
		case len(short) == 0:
			// Of a valid request line, only the method and the version matter.
			if len(line) > longLineStart+longLineEnd && !hasControl(line) {
				line = append(line[:longLineStart:longLineStart], line[len(line)-longLineEnd:]...)
			}
		case len(line) == 0:
			req.Reset()
			defer req.DropFields()
			return req.parse(append(short, "\r\n"...))
		case !valid:
			return errField
		case !field.Is("content-length") && !field.Is("transfer-encoding") && !field.Is("connection") && !field.Is("upgrade"):
			continue
		case shortened, len(line) > maxFraming:
			return ErrTooLarge
		}
		short = append(append(short, line...), "\r\n"...)
	}
	return ErrTooLarge
}

// readLongLine is like readLine, but omits the middle of a line that exceeds the buffer.
func (r *Reader) readLongLine(w io.Writer) (line []byte, shortened bool, err error) {
	var start []byte
	for {
		line, err = r.readLine(w, true)
		if !errors.Is(err, ErrTooLarge) {
			return append(start, line...), start != nil, err
		}
		piece := r.buf[r.parsed : r.end-longLineEnd]
		if bytes.ContainsAny(piece, "\r\x00") {
			return nil, false, errField
		}
		if start == nil {
			start = bytes.Clone(piece[:longLineStart])
		}
		r.parsed += len(piece)
	}
}
