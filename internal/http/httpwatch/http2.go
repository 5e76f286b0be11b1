package httpwatch

import (
	"bytes"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/h2"
	"trivet/internal/http/http1"
)

// maxStreams is the number of open streams per connection. A gRPC server sets no limit.
const maxStreams = 8192

// streams holds the exchanges in progress on an HTTP/2 connection.
type streams struct {
	conn          *Conn
	open          map[uint32]*Exchange
	lastID        uint32
	input, output frameScanner
}

func (c *Conn) ensureStreams() *streams {
	if c.h2 == nil {
		c.h2 = &streams{conn: c, open: map[uint32]*Exchange{}}
		c.h2.input.fromClient = true
		for _, f := range []*frameScanner{&c.h2.input, &c.h2.output} {
			f.streams, f.emit, f.decoder.MaxTable = c.h2, f.setField, http1.MaxHead
			f.frames = h2.Scanner{Keep: http1.MaxHead, Accept: f.accept, OnData: f.recordData}
		}
	}
	return c.h2
}

// upgradedStream is the stream of a request that has upgraded its connection (RFC 7540, section 3.2).
const upgradedStream = 1

// adopt continues an exchange that began in HTTP/1.
func (s *streams) adopt(e Exchange) { s.lastID, s.open[upgradedStream] = upgradedStream, &e }

// reset ends both directions of a stream.
func (s *streams) reset(id uint32, cut Cut) {
	e := s.open[id]
	if e == nil {
		return
	}
	delete(s.open, id)
	if !e.recorded {
		e.Cut = cut
		s.conn.record(e)
	}
	if e.uploading {
		s.conn.abortRequest(e.ID)
	}
}

// A frameScanner follows one direction.
type frameScanner struct {
	streams    *streams
	fromClient bool
	frames     h2.Scanner
	decoder    h2.Decoder
	emit       func(hpack.HeaderField) // setField, which would allocate for each block
	// started is set by the first header, which must be that of SETTINGS.
	started bool

	// exchange receives the fields of the current header block. It may be nil.
	exchange *Exchange
	part     http1.Part // of the header block
	lines    []byte     // its fields, for the Recorder
}

// scan returns false if the input cannot be followed.
func (f *frameScanner) scan(p []byte) bool {
	if !f.started && f.frames.IsIdle() && len(p) > 0 && p[0] != 0 {
		return false // the first frame is short, and another protocol may not send a whole header
	}
	for len(p) > 0 {
		frame, rest, err := f.frames.Scan(p)
		if err != nil || (frame != nil && !f.handle(frame)) {
			return false
		}
		p = rest
	}
	return true
}

func (f *frameScanner) accept(h h2.Header) bool {
	f.started = f.started || h.Type == http2.FrameSettings
	return f.started
}

// handle returns false if the frames after this one cannot be followed.
func (f *frameScanner) handle(frame *h2.Frame) bool {
	if frame.HasFields() && !f.decodeFields(frame) {
		return false
	}
	if frame.Type == http2.FrameRSTStream {
		f.streams.reset(frame.Stream, cutBy(f.fromClient))
	} else if frame.EndsStream() {
		f.endMessage(frame.Stream)
	}
	return true
}

func (f *frameScanner) decodeFields(frame *h2.Frame) bool {
	// The fields of a promise belong to no exchange, but they change the decoder's table.
	f.exchange = nil
	if frame.Type == http2.FrameHeaders {
		f.startBlock(frame.Stream)
	}
	if complete, _ := f.decoder.Decode(frame, f.emit); !complete || len(f.streams.open) > maxStreams {
		return false
	}
	f.recordBlock()
	return true
}

func (f *frameScanner) startBlock(id uint32) {
	s := f.streams
	if f.fromClient && id > s.lastID {
		now := s.conn.now()
		s.lastID, s.open[id] = id, &Exchange{Start: now, ID: s.conn.recorder.BeginRequest(now, nil), uploading: true}
		f.part = http1.Header
	} else if e := s.open[id]; e != nil && !f.fromClient && e.Status < http.StatusOK {
		f.part = http1.Header
	} else {
		f.part = http1.Trailer
	}
	f.exchange = s.open[id]
}

func (f *frameScanner) endMessage(id uint32) {
	s := f.streams
	e := s.open[id]
	switch {
	case e == nil:
		return
	case f.fromClient:
		e.uploading = false
		s.conn.recorder.EndRequest(e.ID)
	case !e.recorded:
		e.Complete, e.recorded = true, true
		s.conn.record(e)
	}
	if e.recorded && !e.uploading {
		delete(s.open, id)
	}
}

// skipData passes over n bytes that were not seen, and reports whether that is possible: they must
// lie within the data of one frame.
func (f *frameScanner) skipData(n int) bool {
	h := f.frames.Current()
	if h.Type != http2.FrameData || h.IsPadded() || n == 0 || n > f.frames.Remaining() {
		return false
	}
	if e := f.streams.open[h.Stream]; e != nil {
		f.streams.conn.mirror.observer.MissBody(e.ID, !f.fromClient, n)
	}
	frame := f.frames.Skip(n)
	return frame == nil || f.handle(frame)
}

func (f *frameScanner) recordData(stream uint32, p []byte) {
	if e := f.streams.open[stream]; e != nil {
		f.streams.conn.recorder.WriteBody(e.ID, !f.fromClient, p)
	}
}

func (f *frameScanner) recordBlock() {
	c, e, lines := f.streams.conn, f.exchange, f.lines
	f.lines = f.lines[:0]
	if e == nil {
		return
	}
	if !f.fromClient && e.Status < http.StatusOK {
		return // an interim response
	}
	if !f.fromClient && f.part == http1.Header {
		var line []byte
		if e.offersH2C { // both heads of an exchange have the same form
			line = fmt.Appendf(nil, "HTTP/1.1 %d %s", e.Status, http.StatusText(e.Status))
			_, lines, _ = bytes.Cut(lines, []byte("\n"))
		}
		c.beginResponse(e, line)
	}
	c.write(e.ID, !f.fromClient, f.part, lines)
}

// appendText keeps a field on one line. NUL is as invalid as the line feed that it replaces.
func appendText(lines []byte, text, suffix string) []byte {
	return append(append(lines, strings.ReplaceAll(text, "\n", "\x00")...), suffix...)
}

func (f *frameScanner) setField(field hpack.HeaderField) {
	// The limit matters because one byte can refer to a large table entry.
	if f.exchange != nil && f.exchange.ID != 0 && len(f.lines) <= http1.MaxHead {
		f.lines = appendText(appendText(f.lines, field.Name, ": "), field.Value, "\n")
	}
	switch e, value := f.exchange, field.Value[:min(len(field.Value), maxText)]; {
	case e == nil:
		return
	case f.fromClient && field.Name == ":method":
		e.setMethod([]byte(value))
	case f.fromClient && field.Name == ":path":
		e.setTarget([]byte(value))
	case !f.fromClient && field.Name == ":status":
		e.Status, _ = strconv.Atoi(value)
	case !f.fromClient && field.Name == "grpc-status":
		e.GRPCStatus = value
	}
}
