//go:build linux

package requests

import (
	"bytes"
	"encoding/binary"
	"strconv"
	"time"

	"trivet/internal/http/http1"
)

// Types of records (FastCGI Specification 1.0, section 8).
const (
	fastCGIBegin  = 1
	fastCGIEnd    = 3
	fastCGIParams = 4
	fastCGIStdout = 6
	fastCGILast   = 11
)

const recordHeaderSize = 8

// A recordHeader is the start of a FastCGI record.
type recordHeader []byte

func (h recordHeader) isValid() bool { return h[0] == 1 && h[1] >= fastCGIBegin && h[1] <= fastCGILast }
func (h recordHeader) kind() byte    { return h[1] }
func (h recordHeader) request() int  { return int(binary.BigEndian.Uint16(h[2:])) }
func (h recordHeader) content() int  { return int(binary.BigEndian.Uint16(h[4:])) }
func (h recordHeader) length() int   { return h.content() + int(h[6]) }

// startsRecord matches the header of a record that begins or ends a request. Both have 8 bytes of content.
func startsRecord(data []byte, kind byte) bool {
	h := recordHeader(data)
	return len(h) >= recordHeaderSize && h.isValid() && h.kind() == kind && h.request() != 0 && string(h[4:8]) == "\x00\x08\x00\x00"
}

func startsFastCGI(data []byte) bool { return startsRecord(data, fastCGIBegin) }

var (
	requestRecords = format{recordHeaderSize, func(header []byte) (length, keep int, ok bool) {
		h := recordHeader(header)
		if h.kind() == fastCGIParams {
			keep = h.content()
		}
		return h.length(), keep, h.isValid()
	}}
	// The content of a response is scanned as it passes, because one record often takes several reads.
	recordHeaders = format{recordHeaderSize, func(header []byte) (length, keep int, ok bool) {
		return 0, 0, recordHeader(header).isValid()
	}}
)

// Steps of a FastCGI exchange, whose count is the ID of its request.
const (
	cgiSilent uint8 = iota
	cgiHeader
	cgiRedirect // the header has had a Location
	cgiBody
)

// fastCGICodec decodes FastCGI. It pairs by order, since PHP-FPM serves one request at a time on a connection.
type fastCGICodec struct {
	pipeline
	requests, responses framer
	// start and beginBytes describe a request whose parameters are still to come.
	start      time.Duration
	beginBytes uint64
	// kind is that of the current record of a response. left counts its bytes to come, and content those before the padding.
	kind          byte
	left, content int
	// line is the start of the current line of the response's header.
	line     [16]byte
	lineSize int
}

func newFastCGI(c *conn) decoder {
	f := new(fastCGICodec)
	return f.init(c, f, "fastcgi", time.Second)
}

func (c *fastCGICodec) startsRequest(data []byte) bool { return startsFastCGI(data) }
func (c *fastCGICodec) size() int                      { return entrySize + cap(c.requests.body) }

func (c *fastCGICodec) skim(_ *exchange, data []byte) bool {
	return startsRecord(data[max(len(data)-2*recordHeaderSize, 0):], fastCGIEnd)
}

func (c *fastCGICodec) reset(dir direction) {
	if dir == toServer {
		c.requests, c.beginBytes = framer{}, 0
	} else {
		c.responses, c.left, c.lineSize = framer{}, 0, 0
	}
}

func (c *fastCGICodec) request(in *input) {
	m, r := c.requests.next(in, &requestRecords)
	switch h := recordHeader(m.header); {
	case r == exhausted:
	case r != complete:
		c.badRequest(r, c.beginBytes == 0 && c.pending() <= 1)
	case h.kind() == fastCGIBegin:
		c.start, c.beginBytes = m.start, m.size()
	case h.kind() == fastCGIParams && c.beginBytes > 0:
		x := c.begin(c.start)
		x.count, x.RequestBytes, c.beginBytes = h.request(), c.beginBytes+m.size(), 0
		c.readParams(x, m.body)
		c.commit(x)
	default:
		if x := c.last(); x != nil && h.kind() == fastCGIParams {
			c.readParams(x, m.body)
		}
		c.extend(m.size())
	}
}

// readParams names x after the captured part of a record. Like PHP, it expects no pair to span two records.
func (c *fastCGICodec) readParams(x *exchange, b []byte) {
	t := c.conn.tracker
	for len(b) > 0 {
		var nameSize, valueSize int
		nameSize, b = cutParamSize(b)
		valueSize, b = cutParamSize(b)
		if nameSize > len(b) {
			return
		}
		name, value := b[:nameSize], b[nameSize:][:min(valueSize, len(b)-nameSize)]
		b = b[nameSize+len(value):]
		switch truncated := len(value) < valueSize; {
		case string(name) == "REQUEST_URI":
			x.Route, _ = c.conn.route(value, truncated)
		case truncated:
		case string(name) == "REQUEST_METHOD":
			x.Operation = t.method(value)
		case string(name) == "HTTP_TRACEPARENT", string(name) == "HTTP_X_B3_TRACEID", string(name) == "HTTP_B3":
			setTraceID(&x.TraceID, http1.Field{Name: name[len("HTTP_"):], Value: value})
		}
	}
}

// cutParamSize reads a length of one byte, or of four if the first has its top bit set (section 3.4).
func cutParamSize(b []byte) (size int, rest []byte) {
	switch {
	case len(b) >= 1 && b[0] < 0x80:
		return int(b[0]), b[1:]
	case len(b) >= 4:
		return int(binary.BigEndian.Uint32(b) &^ (1 << 31)), b[4:]
	}
	return 0, nil
}

func (c *fastCGICodec) response(in *input) {
	x := c.head()
	if x == nil {
		c.surplus(in)
		return
	}
	if c.left == 0 {
		if !c.readRecordHeader(x, in) {
			return
		}
	}
	seen, n := in.take(c.left)
	content := min(n, c.content)
	c.left, c.content, x.ResponseBytes = c.left-n, c.content-content, x.ResponseBytes+uint64(n)
	switch {
	case c.kind == fastCGIStdout && content > 0 && x.step != cgiBody:
		c.scanHeader(x, seen[:min(len(seen), content)])
		if len(seen) < content {
			x.step, c.lineSize = cgiBody, 0 // a status that has not been seen stays unknown
		}
	case c.kind == fastCGIEnd && c.left == 0:
		if x.step != cgiBody {
			x.fail("no header") // the web server answers 502
		}
		c.lineSize = 0
		c.finish(in.time)
	}
}

// readRecordHeader begins the next record of the response to x. It returns false if it has found no valid header.
func (c *fastCGICodec) readRecordHeader(x *exchange, in *input) bool {
	m, r := c.responses.next(in, &recordHeaders)
	h := recordHeader(m.header)
	if r == complete && h.request() != x.count && h.request() != 0 {
		r = invalid // the requests are multiplexed
	}
	if r != complete {
		if r != exhausted {
			c.badResponse(r, in, x.step == cgiBody)
		}
		return false
	}
	x.ResponseBytes += m.size()
	c.kind, c.left, c.content = h.kind(), h.length(), h.content()
	return true
}

// scanHeader finds the status in the next bytes of a CGI response (RFC 3875, section 6).
func (c *fastCGICodec) scanHeader(x *exchange, b []byte) {
	x.step = max(x.step, cgiHeader)
	for x.step != cgiBody {
		part, rest, ended := bytes.Cut(b, []byte("\n"))
		c.lineSize += copy(c.line[c.lineSize:], part)
		if !ended {
			return
		}
		name, value, _ := bytes.Cut(bytes.TrimSpace(c.line[:c.lineSize]), []byte(":"))
		b, c.lineSize = rest, 0
		status := 0
		switch f := (http1.Field{Name: name}); {
		case f.Is("status"):
			digits, _, _ := bytes.Cut(bytes.TrimSpace(value), []byte(" "))
			status, _ = strconv.Atoi(string(digits))
		case f.Is("location"):
			x.step = cgiRedirect
		case len(name) == 0 && x.step == cgiRedirect:
			status = 302
		case len(name) == 0:
			status = 200
		}
		if status >= 100 && status < len(httpStatuses) {
			x.setHTTPStatus(status)
			x.step, x.wait = cgiBody, streaming
			x.hasEndMark = true
		}
	}
}
