//go:build linux

package requests

import "time"

// A direction is one half of a connection.
type direction uint8

const (
	toServer direction = iota
	toClient
)

// An input is the unconsumed part of a Data event.
type input struct {
	data []byte
	// unseen is the number of bytes after data that moved, but were not captured.
	unseen int
	time   time.Duration
}

func (in *input) len() int { return len(in.data) + in.unseen }

// drop consumes the remaining input and returns its length.
func (in *input) drop() uint64 {
	n := in.len()
	in.data, in.unseen = nil, 0
	return uint64(n)
}

// take consumes up to limit bytes. It returns their number and their captured prefix.
func (in *input) take(limit int) (seen []byte, n int) {
	seen = in.data[:min(limit, len(in.data))]
	skipped := min(limit-len(seen), in.unseen)
	in.data, in.unseen = in.data[len(seen):], in.unseen-skipped
	return seen, len(seen) + skipped
}

// A probe looks for the start of a message at the start of each event. It joins short events,
// because many programs read a header by itself.
type probe struct {
	prefix [64]byte
	n      int
}

// find reports whether in, or the bytes that the probe puts back before it, matches.
func (p *probe) find(in *input, match func([]byte) bool) bool {
	earlier := p.prefix[:p.n:p.n]
	p.n = 0
	joined := in.data
	if len(earlier) > 0 && len(in.data) > 0 {
		joined = append(earlier, in.data...)
		if match(joined) {
			in.data = joined
			return true
		}
	}
	if len(in.data) > 0 && match(in.data) {
		return true
	}
	if len(joined) > len(p.prefix) {
		joined = in.data
	}
	// A short input may be the start of a match. Keep it only if no uncaptured bytes follow it.
	if in.unseen == 0 && len(joined) <= len(p.prefix) {
		p.n = copy(p.prefix[:], joined)
	}
	return false
}

// A result says why a scan of an input stopped.
type result uint8

const (
	// exhausted means that the input is used up.
	exhausted result = iota
	complete
	// hidden means that the next bytes tell where a message ends, and were not captured.
	hidden
	invalid
)

// A format describes messages that begin with a header of fixed size, which has their length.
type format struct {
	headerSize int
	// measure returns the length of the body and how much of it the decoder needs.
	measure func(header []byte) (length, keep int, ok bool)
}

// A message is valid until the next call of its framer.
type message struct {
	header []byte
	// body is a prefix, if length is greater.
	body   []byte
	length int
	start  time.Duration
}

func (m *message) size() uint64    { return uint64(len(m.header) + m.length) }
func (m *message) truncated() bool { return len(m.body) < m.length }

// A framer splits one direction into messages.
type framer struct {
	header             [9]byte
	headerLength       int
	length, left, keep int
	body               []byte
	start              time.Duration
}

func (f *framer) isIdle() bool { return f.headerLength == 0 }

// next consumes in up to the last byte of a message.
func (f *framer) next(in *input, form *format) (message, result) {
	if f.headerLength < form.headerSize {
		if f.isIdle() {
			f.start = in.time
		}
		n := copy(f.header[f.headerLength:form.headerSize], in.data)
		f.headerLength, in.data = f.headerLength+n, in.data[n:]
		if f.headerLength < form.headerSize {
			if in.unseen > 0 {
				return message{}, hidden
			}
			return message{}, exhausted
		}
		length, keep, ok := form.measure(f.header[:form.headerSize])
		if !ok {
			return message{}, invalid
		}
		f.length, f.left, f.keep = length, length, keep
	}

	seen, n := in.take(f.left)
	body := seen[:min(len(seen), f.keep)]
	f.left, f.keep = f.left-n, f.keep-len(body)
	if len(seen) < n {
		f.keep = 0 // later bytes would not adjoin these
	}
	if f.left > 0 {
		f.body = append(f.body, body...)
		return message{}, exhausted
	}
	if f.body != nil {
		body = append(f.body, body...)
	}
	m := message{header: f.header[:form.headerSize], body: body, length: f.length, start: f.start}
	f.headerLength, f.body = 0, nil
	return m, complete
}
