//go:build linux

package requests

import (
	"bytes"
	"strconv"
	"time"
)

// A word is the start of a string.
type word struct {
	text [32]byte
	n    int
}

func (w *word) add(b []byte)     { w.n += copy(w.text[w.n:], b) }
func (w *word) bytes() []byte    { return w.text[:w.n] }
func (w *word) is(s string) bool { return w.n == len(s) && bytes.EqualFold(w.bytes(), []byte(s)) }

// A respScanner finds the ends of values in RESP2 and RESP3, and keeps only their first words.
// See https://redis.io/docs/latest/develop/reference/protocol-spec.
type respScanner struct {
	// kind is the type byte of the outermost value, and length its number of elements.
	kind   byte
	length int
	// words are the first strings in the value, and failure is its first error.
	words   [2]word
	strings int
	failure word
	// option is the latest string that is as long as "BLOCK", and hasBlock is set once one was that word.
	option   word
	hasBlock bool
	start    time.Duration
	size     uint64

	// values is the number that have yet to begin. Nesting only adds to it.
	values int
	line   word
	// bulk is the number of bytes left in a string, with its CRLF. They are copied to target.
	bulk   int
	target *word
}

func (s *respScanner) isIdle() bool { return s.values == 0 && s.bulk == 0 }

// next consumes in up to the last byte of a value. If inline is set, a line of words is one.
func (s *respScanner) next(in *input, inline bool) result {
	if s.isIdle() {
		*s = respScanner{values: 1, start: in.time}
	}
	for in.len() > 0 {
		if s.bulk > 0 {
			seen, n := in.take(s.bulk)
			if s.target != nil {
				s.target.add(seen[:min(len(seen), max(s.bulk-2, 0))])
			}
			if len(seen) < n {
				s.target = nil
			}
			s.bulk, s.size = s.bulk-n, s.size+uint64(n)
			s.hasBlock = s.hasBlock || (s.target != nil && s.target.is("BLOCK"))
		} else if r := s.scanLine(in, inline); r != complete {
			return r
		}
		if s.isIdle() {
			return complete
		}
	}
	return exhausted
}

func (s *respScanner) scanLine(in *input, inline bool) result {
	text, rest, ended := bytes.Cut(in.data, []byte("\n"))
	s.line.add(text)
	s.size += uint64(len(in.data) - len(rest))
	in.data = rest
	if !ended {
		if in.unseen > 0 {
			return hidden
		}
		return exhausted
	}
	line := bytes.TrimSuffix(s.line.bytes(), []byte("\r"))
	s.line.n = 0
	s.values--
	outermost := s.kind == 0
	if inline && outermost && (len(line) == 0 || line[0] != '*') {
		command, arguments, _ := bytes.Cut(line, []byte(" "))
		s.words[0].add(command)
		s.length = 1 + len(bytes.Fields(arguments))
		return complete
	}
	if len(line) == 0 {
		return invalid
	}
	if outermost {
		s.kind = line[0]
	}

	switch line[0] {
	case '+', ':', '_', ',', '#', '(':
		return complete
	case '-':
		if s.failure.n == 0 {
			s.failure.add(line[1:])
		}
		return complete
	}
	n, err := strconv.Atoi(string(line[1:]))
	if err != nil || n < -1 || n > 1<<30 || s.values > 1<<30 {
		return invalid
	}
	switch line[0] {
	case '$', '=', '!':
		s.startBulk(line[0], n)
	case '*', '~', '>':
		s.values += max(n, 0)
	case '%':
		s.values += 2 * max(n, 0)
	case '|':
		s.values += 2*max(n, 0) + 1 // attributes precede a value
	default:
		return invalid
	}
	if outermost {
		s.length = n
	}
	return complete
}

func (s *respScanner) startBulk(kind byte, n int) {
	if n >= 0 {
		s.bulk = n + 2
	}
	switch {
	case kind == '!' && s.failure.n == 0:
		s.target = &s.failure
	case s.strings < len(s.words):
		s.target = &s.words[s.strings]
		s.strings++
	case n == len("BLOCK"):
		s.option.n, s.target = 0, &s.option
	default:
		s.target = nil
	}
}
