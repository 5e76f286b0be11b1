//go:build linux

package requests

import (
	"bytes"
	"strconv"
	"time"

	"trivet/internal/http/http1"
)

// maxMethod is more than the length of any registered method.
const maxMethod = 20

// cutMethod splits the start of a request line after its method.
func cutMethod(line []byte) (method, rest []byte, ok bool) {
	method, rest, ok = bytes.Cut(line[:min(len(line), maxMethod)], []byte(" "))
	if !ok || !isMethod(method) {
		return nil, nil, false
	}
	return method, line[len(method)+1:], len(rest) > 0
}

func isMethod(b []byte) bool {
	for _, c := range b {
		if (c < 'A' || c > 'Z') && c != '-' {
			return false
		}
	}
	return len(b) >= 3 && len(b) < maxMethod
}

func startsHTTP1(data []byte) bool {
	method, target, ok := cutMethod(data)
	if !ok || string(method) == "PRI" {
		return false
	}
	if isRequest, certain := http1.Detect(data); certain {
		return isRequest
	}
	return target[0] == '/' || bytes.HasPrefix(target, []byte("http://"))
}

func startsHTTP1Response(data []byte) bool { return bytes.HasPrefix(data, []byte("HTTP/1.")) }

// httpCodec decodes HTTP/1 (RFC 9112).
type httpCodec struct {
	pipeline
	requests, responses http1.Scanner
	// start and lineBytes describe a request whose first line is incomplete.
	start     time.Duration
	lineBytes uint64
	// target is that of the latest request, if it is short, and route is its route in a generation
	// of the router. A client often repeats itself.
	target     [64]byte
	targetSize int
	route      string
	generation int
}

func newHTTP1(c *conn) decoder {
	h := new(httpCodec)
	h.requests.OnField, h.requests.Initials = h.field, fieldInitials
	h.responses.Responses = true
	return h.init(c, h, "http", time.Second)
}

var fieldInitials = http1.InitialsOf("host", "traceparent", "x-b3-traceid", "b3", "x-forwarded-for", "x-real-ip", "forwarded", "via")

// field applies a header field to the latest request.
func (h *httpCodec) field(f http1.Field) {
	x := h.last()
	switch {
	case f.Is("host"):
		h.conn.claimHost(f.Value, true)
	case isProxyField(&f):
		h.conn.markIndirect()
	case x != nil && isTraceField(&f):
		setTraceID(&x.TraceID, f)
	}
	if x != nil {
		x.PeerHost = h.conn.host
	}
}

func (h *httpCodec) startsRequest(data []byte) bool { return startsHTTP1(data) }

func (h *httpCodec) skim(_ *exchange, data []byte) bool {
	return bytes.HasSuffix(data, []byte("\r\n0\r\n\r\n")) || string(data) == "0\r\n\r\n"
}

func (h *httpCodec) size() int {
	return entrySize + cap(h.requests.Unfinished()) + cap(h.responses.Unfinished())
}

func (h *httpCodec) reset(dir direction) {
	if dir == toServer {
		h.requests, h.lineBytes = http1.Scanner{OnField: h.requests.OnField, Initials: fieldInitials}, 0
	} else {
		h.responses = http1.Scanner{Responses: true}
	}
}

// scanHTTP advances s, and returns the number of bytes that it consumed.
func scanHTTP(s *http1.Scanner, in *input) (token http1.Token, n uint64, r result) {
	before := in.len()
	switch {
	case len(in.data) > 0:
		token, in.data = s.Scan(in.data)
		s.Line = nil // it would keep a long line in memory
	case s.Part() == http1.Body:
		var skipped int
		token, skipped = s.Skip(in.unseen)
		in.unseen -= skipped
	default:
		return token, 0, hidden
	}
	if token == http1.Invalid {
		r = invalid
	}
	return token, uint64(before - in.len()), r
}

func (h *httpCodec) request(in *input) {
	s := &h.requests
	if s.IsIdle() {
		h.start, h.lineBytes = in.time, 0
	}
	inLine := s.IsIdle() || h.lineBytes > 0
	token, n, r := scanHTTP(s, in)
	switch {
	case r == hidden && inLine:
		// The capture ended inside the request line. Report the request with the captured part of its target.
		method, target, ok := cutMethod(s.Unfinished())
		if ok {
			target, _, whole := bytes.Cut(target, []byte(" "))
			h.open(method, target, !whole)
		}
		h.badRequest(r, ok && h.pending() <= 1)
	case r != exhausted:
		h.badRequest(r, h.pending() <= 1)
	case token == http1.Start:
		h.lineBytes += n
		h.open(s.Method, s.Target, false)
		s.Method, s.Target = nil, nil
	case inLine:
		h.lineBytes += n
	default:
		h.extend(n)
	}
}

func (h *httpCodec) open(method, target []byte, truncated bool) {
	if !bytes.HasPrefix(target, []byte("/")) {
		h.conn.markIndirect() // a proxy is asked for a URL or a tunnel
	}
	x := h.begin(h.start)
	x.RequestBytes, h.lineBytes = h.lineBytes, 0
	x.Operation, x.Route = h.conn.tracker.method(method), h.findRoute(target, truncated)
	h.commit(x)
}

func (h *httpCodec) findRoute(target []byte, truncated bool) string {
	generation := h.conn.tracker.router.generation
	if !truncated && h.generation == generation && bytes.Equal(target, h.target[:h.targetSize]) {
		return h.route
	}
	route, isFinal := h.conn.route(target, truncated)
	if isFinal && !truncated && len(target) <= len(h.target) {
		h.targetSize, h.route, h.generation = copy(h.target[:], target), route, generation
	}
	return route
}

func (h *httpCodec) response(in *input) {
	s, x := &h.responses, h.head()
	if x == nil {
		h.surplus(in)
		return
	}
	token, n, r := scanHTTP(s, in)
	x.ResponseBytes += n
	interim := s.Status < 200 && s.Status != 101
	tunnel := s.Status == 101 || (s.Status/100 == 2 && x.Operation == "CONNECT")
	switch {
	case r != exhausted:
		h.badResponse(r, in, x.Status != "")
	case interim:
		// The final response is still to come.
	case token == http1.Start:
		x.setHTTPStatus(s.Status)
		x.wait = indefinite
		// These responses have no body, even if they declare a length.
		if tunnel || x.Operation == "HEAD" {
			s.OmitBody()
		}
	case token == http1.End:
		h.finish(in.time)
		if tunnel {
			h.conn.leaveProtocol(in)
		}
	case x.Status != "" && s.Part() != http1.Header && !s.HasLength():
		// A body of unknown length may go on indefinitely.
		x.wait, x.hasEndMark = streaming, !s.EndsAtClose()
	}
}

func (t *Tracker) method(b []byte) string {
	switch {
	case string(b) == "GET": // the usual methods are not worth a lookup
		return "GET"
	case string(b) == "POST":
		return "POST"
	case !isMethod(b):
		return "OTHER"
	}
	return t.intern(b)
}

var httpStatuses = func() (texts [1000]string) {
	for i := range texts {
		texts[i] = strconv.Itoa(i)
	}
	return texts
}()

// setHTTPStatus records a status of three digits.
func (x *exchange) setHTTPStatus(status int) {
	x.Status, x.HTTPStatus = httpStatuses[status], uint16(status)
	x.succeed()
	if status >= 500 {
		x.Outcome = Error
	}
}

// isProxyField matches the fields that a proxy adds to a request.
func isProxyField(f *http1.Field) bool {
	return f.Is("x-forwarded-for") || f.Is("x-real-ip") || f.Is("forwarded") || f.Is("via")
}

func isTraceField(f *http1.Field) bool {
	return f.Is("traceparent") || f.Is("x-b3-traceid") || f.Is("b3")
}

// setTraceID reads a field of W3C Trace Context or, with less priority, of B3.
func setTraceID(dst *string, f http1.Field) {
	id := f.Value
	if f.Is("traceparent") {
		_, id, _ = bytes.Cut(id, []byte("-"))
	} else if *dst != "" {
		return
	}
	id, _, _ = bytes.Cut(id, []byte("-"))
	isHex := len(bytes.TrimLeft(id, "0123456789abcdef")) == 0
	if isHex && (len(id) == 16 || len(id) == 32) {
		*dst = string(id)
	}
}
