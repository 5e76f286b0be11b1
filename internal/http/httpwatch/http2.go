package httpwatch

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/http1"
)

// Sizes in bytes from RFC 9113.
const (
	frameHeaderSize  = 9
	prioritySize     = 5
	streamIDSize     = 4
	initialTableSize = 4096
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
			f.streams, f.decoder = c.h2, hpack.NewDecoder(initialTableSize, f.setField)
			f.decoder.SetAllowedMaxDynamicTableSize(http1.MaxHead)
			f.decoder.SetMaxStringLength(http1.MaxHead)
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

// A frameScanner follows one direction. It keeps only frames that carry header fields.
type frameScanner struct {
	streams    *streams
	fromClient bool
	decoder    *hpack.Decoder
	started    bool

	buf       []byte // the current frame
	frame     http2.FrameHeader
	remaining int // bytes of its payload
	padding   int // bytes at the end of a DATA frame, or -1 if the next byte says
	// exchange receives the fields of the current header block. It may be nil.
	exchange  *Exchange
	endStream bool
	part      http1.Part // of the header block
	lines     []byte     // its fields, for the Recorder
}

// scan returns false if the input cannot be followed.
func (f *frameScanner) scan(p []byte) bool {
	for len(p) > 0 {
		if need := frameHeaderSize - len(f.buf); need > 0 {
			n := min(need, len(p))
			f.buf, p = append(f.buf, p[:n]...), p[n:]
			if n < need {
				return f.started || f.buf[0] == 0 // the first frame is short
			}
			if !f.startFrame() {
				return false
			}
		}
		p = f.scanPayload(p)
		if f.remaining == 0 && !f.endFrame() {
			return false
		}
	}
	return true
}

// scanPayload consumes the part of p that belongs to the current frame, and returns the rest.
func (f *frameScanner) scanPayload(p []byte) []byte {
	n := min(f.remaining, len(p))
	if f.hasFields() {
		f.buf = append(f.buf, p[:n]...)
	} else if f.frame.Type == http2.FrameData && n > 0 {
		f.recordData(p[:n])
	}
	f.remaining -= n
	return p[n:]
}

func (f *frameScanner) hasFields() bool {
	t := f.frame.Type
	return t == http2.FrameHeaders || t == http2.FrameContinuation || t == http2.FramePushPromise
}

func (f *frameScanner) startFrame() bool {
	f.remaining = int(binary.BigEndian.Uint32(f.buf) >> 8)
	f.frame = http2.FrameHeader{
		Type: http2.FrameType(f.buf[3]), Flags: http2.Flags(f.buf[4]), StreamID: binary.BigEndian.Uint32(f.buf[5:]) &^ (1 << 31),
	}
	f.padding = 0
	if f.frame.Flags.Has(http2.FlagDataPadded) {
		f.padding = -1
	}
	f.started = f.started || f.frame.Type == http2.FrameSettings
	return f.started && (!f.hasFields() || f.remaining <= http1.MaxHead)
}

func (f *frameScanner) endFrame() bool {
	payload := f.buf[frameHeaderSize:]
	f.buf = f.buf[:0]
	switch {
	case f.hasFields():
		return f.decodeFields(payload)
	case f.frame.Type == http2.FrameRSTStream:
		f.streams.reset(f.frame.StreamID, cutBy(f.fromClient))
	case f.frame.Type == http2.FrameData && f.frame.Flags.Has(http2.FlagDataEndStream):
		f.endMessage()
	}
	return true
}

func (f *frameScanner) decodeFields(payload []byte) bool {
	start, end := 0, len(payload)
	if f.frame.Type != http2.FrameContinuation && f.frame.Flags.Has(http2.FlagHeadersPadded) && end > 0 {
		// The first byte is the length of the padding.
		start, end = 1, end-int(payload[0])
	}
	switch f.frame.Type {
	case http2.FramePushPromise:
		start += streamIDSize
		// The fields belong to no exchange, but they change the decoder's table.
		f.exchange, f.endStream = nil, false
	case http2.FrameHeaders:
		if f.frame.Flags.Has(http2.FlagHeadersPriority) {
			start += prioritySize
		}
		f.startBlock()
	}
	if start > end || len(f.streams.open) > maxStreams {
		return false
	}
	if _, err := f.decoder.Write(payload[start:end]); err != nil {
		return false
	}
	if !f.frame.Flags.Has(http2.FlagHeadersEndHeaders) {
		return true // CONTINUATION frames follow
	}
	f.recordBlock()
	if f.endStream {
		f.endMessage()
	}
	return f.decoder.Close() == nil
}

func (f *frameScanner) startBlock() {
	s, id := f.streams, f.frame.StreamID
	if f.fromClient && id > s.lastID {
		now := s.conn.now()
		s.lastID, s.open[id] = id, &Exchange{Start: now, ID: s.conn.recorder.BeginRequest(now, nil), uploading: true}
		f.part = http1.Header
	} else if e := s.open[id]; e != nil && !f.fromClient && e.Status < http.StatusOK {
		f.part = http1.Header
	} else {
		f.part = http1.Trailer
	}
	f.exchange, f.endStream = s.open[id], f.frame.Flags.Has(http2.FlagHeadersEndStream)
}

func (f *frameScanner) endMessage() {
	s := f.streams
	e := s.open[f.frame.StreamID]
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
		delete(s.open, f.frame.StreamID)
	}
}

// skipData passes over n bytes that were not seen, and reports whether that is possible: they must
// lie within the data of one frame.
func (f *frameScanner) skipData(n int) bool {
	if len(f.buf) < frameHeaderSize || f.frame.Type != http2.FrameData || f.padding != 0 || n > f.remaining {
		return false
	}
	if e := f.streams.open[f.frame.StreamID]; e != nil {
		f.streams.conn.mirror.observer.MissBody(e.ID, !f.fromClient, n)
	}
	f.remaining -= n
	return f.remaining > 0 || f.endFrame()
}

// recordData records the next bytes of a DATA frame's payload.
func (f *frameScanner) recordData(p []byte) {
	remaining := f.remaining
	if f.padding < 0 {
		f.padding, p, remaining = int(p[0]), p[1:], remaining-1
	}
	if e := f.streams.open[f.frame.StreamID]; e != nil && remaining > f.padding {
		f.streams.conn.recorder.WriteBody(e.ID, !f.fromClient, p[:min(len(p), remaining-f.padding)])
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
