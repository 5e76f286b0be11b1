package http1

import (
	"bytes"
	"math"
)

// A Token is a point in a message at which [Scanner.Scan] stops.
type Token int

// Tokens.
const (
	// NeedMore means that the input or the current [Part] is used up.
	NeedMore Token = iota
	// Start follows a request line or a status line.
	Start
	// End follows the last byte of a message.
	End
	// Invalid means that the input is not HTTP/1. The Scanner must not be used again.
	Invalid
)

// A Part is a kind of bytes in a message.
type Part int

// Parts.
const (
	// Framing is a start line or the bytes between the contents of chunks.
	Framing Part = iota
	Header
	Body
	Trailer
)

type scanState int

const (
	inStartLine scanState = iota
	inFields
	inBody
	inChunkSize
	inChunk
	inTrailers
	inUnlimitedBody
)

// detectLength is how many bytes of an unfinished line may arrive before a Scanner stops
// testing them for another protocol. It keeps the cost of slow input linear.
const detectLength = 16

// Initials is a set of first letters of field names, regardless of case. Most lines are
// not worth parsing, and their first byte tells so.
type Initials uint32

// InitialsOf returns a set with at least the first letters of the given names.
func InitialsOf(names ...string) (set Initials) {
	for _, name := range names {
		set |= 1 << (name[0] % 32)
	}
	return set
}

func (set Initials) has(c byte) bool { return set>>(c%32)&1 != 0 }

var framingInitials = InitialsOf("connection", "content-length", "transfer-encoding")

// A Scanner finds the boundaries of messages in bytes that pass by. Unlike a [Reader], it
// never blocks, keeps at most one line, and is too lenient for routing. The zero value
// scans requests.
type Scanner struct {
	// Responses makes it scan responses.
	Responses bool
	// Line is the start line. It, Method and Target are set at [Start] and valid until the
	// next call of Scan.
	Line, Method, Target []byte
	// Status is set at [Start].
	Status int
	// OnField, if set, is called for each header line whose initial is in Initials. The
	// field is valid during the call.
	OnField  func(Field)
	Initials Initials

	state            scanState
	partial          []byte // an unfinished line
	remaining        int64  // bytes of the body or chunk
	framing          framing
	http10, bodiless bool
}

// OmitBody declares, after [Start], that the response has no body because of its request.
func (s *Scanner) OmitBody() { s.bodiless = true }

// Closes reports, after [End], whether the message was the last on its connection.
func (s *Scanner) Closes() bool { return s.framing.closes(s.http10) }

// HasLength reports, after the header, whether the message has a Content-Length.
func (s *Scanner) HasLength() bool { return s.framing.length != UntilClose }

// IsIdle reports whether the input so far ends between two messages.
func (s *Scanner) IsIdle() bool { return s.state == inStartLine && len(s.partial) == 0 }

// EndsAtClose reports whether the end of the connection completes the current message.
func (s *Scanner) EndsAtClose() bool { return s.state == inUnlimitedBody }

// Remaining returns the number of bytes that [Scanner.Skip] can consume at most.
func (s *Scanner) Remaining() int64 {
	switch s.state {
	case inUnlimitedBody:
		return math.MaxInt64
	case inBody, inChunk:
		return s.remaining
	}
	return 0
}

// Unfinished returns the start of a line whose end has not been scanned.
func (s *Scanner) Unfinished() []byte { return s.partial }

// Part returns the kind of the bytes that the next call of Scan consumes.
func (s *Scanner) Part() Part {
	switch s.state {
	case inFields:
		return Header
	case inBody, inChunk, inUnlimitedBody:
		return Body
	case inTrailers:
		return Trailer
	}
	return Framing
}

// Scan consumes p up to the next token and returns the rest.
func (s *Scanner) Scan(p []byte) (t Token, rest []byte) {
	for state := s.state; len(p) > 0 && t == NeedMore && s.state == state; {
		switch s.state {
		case inBody, inChunk, inUnlimitedBody:
			var n int
			t, n = s.Skip(len(p))
			p = p[n:]
		default:
			i := bytes.IndexByte(p, '\n')
			if i < 0 {
				return s.keepPartial(p), nil
			}
			// Most fields can be skipped by their first letter, without being parsed.
			skippable := state == inFields && s.partial == nil && p[0] > ' ' && !(framingInitials | s.Initials).has(p[0])
			if !skippable {
				t = s.scanLine(p[:i])
			}
			p = p[i+1:]
		}
	}
	return t, p
}

// Skip consumes up to n bytes without seeing them, and returns how many. The current [Part]
// must be [Body].
func (s *Scanner) Skip(n int) (t Token, skipped int) {
	if s.state == inUnlimitedBody {
		return NeedMore, n
	}
	skipped = int(min(s.remaining, int64(n)))
	s.remaining -= int64(skipped)
	switch {
	case s.remaining > 0:
	case s.state == inBody:
		t = s.endMessage()
	default:
		s.state = inChunkSize
	}
	return t, skipped
}

func (s *Scanner) keepPartial(p []byte) Token {
	if len(s.partial)+len(p) > MaxHead {
		return Invalid
	}
	detect := s.state == inStartLine && !s.Responses && len(s.partial) < detectLength
	s.partial = append(s.partial, p...)
	if detect {
		if isRequest, certain := Detect(s.partial); certain && !isRequest {
			return Invalid
		}
	}
	return NeedMore
}

func (s *Scanner) scanLine(line []byte) Token {
	if s.partial != nil {
		line, s.partial = append(s.partial, line...), nil
	}
	if n := len(line); n > 0 && line[n-1] == '\r' {
		line = line[:n-1]
	}
	switch {
	case len(line) == 0 && s.state == inFields:
		return s.endHead()
	case len(line) == 0 && s.state == inTrailers:
		return s.endMessage()
	case len(line) == 0: // before a message or after a chunk
	case s.state == inFields:
		return s.scanField(line)
	case s.state == inStartLine:
		return s.scanStartLine(line)
	case s.state == inChunkSize:
		size, ok := parseChunkSize(line)
		if !ok {
			return Invalid
		}
		s.state, s.remaining = inChunk, size
		if size == 0 {
			s.state = inTrailers
		}
	}
	return NeedMore
}

func (s *Scanner) scanStartLine(line []byte) Token {
	var err error
	if s.Responses {
		var r Response
		s.http10, err = r.parseLine(line)
		s.Status, s.bodiless = r.Status, r.isBodiless()
	} else {
		s.Method, s.Target, s.http10, err = parseRequestLine(line)
	}
	if err != nil {
		return Invalid
	}
	s.state, s.Line = inFields, line
	s.framing = framing{length: UntilClose}
	return Start
}

func (s *Scanner) scanField(line []byte) Token {
	i := bytes.IndexByte(line, ':')
	if i < 0 {
		return NeedMore
	}
	name, value := line[:i], trimSpace(line[i+1:])
	if s.OnField != nil && s.Initials.has(line[0]) {
		s.OnField(Field{name, value})
	}
	// RFC 2616 had this name for the absence of a coding.
	if equalFold(value, "identity") && equalFold(name, "transfer-encoding") {
		return NeedMore
	}
	if s.framing.add(&Field{name, value}) != nil {
		return Invalid
	}
	s.framing.lengthText = nil // it points into the caller's buffer
	return NeedMore
}

func (s *Scanner) endHead() Token {
	switch f := &s.framing; {
	case s.bodiless:
		return s.endMessage()
	case f.endsChunked:
		s.state = inChunkSize
	case s.Responses && (f.coded || f.length == UntilClose):
		s.state = inUnlimitedBody
	case f.length > 0:
		s.state, s.remaining = inBody, f.length
	default:
		return s.endMessage()
	}
	return NeedMore
}

func (s *Scanner) endMessage() Token {
	s.state, s.Line, s.Method, s.Target = inStartLine, nil, nil, nil
	return End
}
