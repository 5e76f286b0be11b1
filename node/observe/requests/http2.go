//go:build linux

package requests

import (
	"bytes"
	"encoding/binary"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/h2"
	"trivet/internal/http/http1"
	"trivet/internal/http/httppath"
)

const (
	// maxHeaderBlock limits the compressed headers that are decoded, in bytes.
	maxHeaderBlock = 64 << 10
	// maxPath limits the work for a path, which one byte can repeat from the table.
	maxPath = 1 << 10
	// maxTable is the size in bytes of the largest header table that is followed.
	maxTable = 64 << 10
)

// startsHTTP2 reports whether data is the preface, or a series of frames with a request or a ping, which
// is all that an idle connection shows.
func startsHTTP2(data []byte) bool {
	if !h2.AreFrames(data) {
		return bytes.HasPrefix(data, []byte(http2.ClientPreface))
	}
	for h, payload := range h2.Frames(data) {
		if h.Type == http2.FramePing || (h.Type == http2.FrameHeaders && isRequestBlock(h.Content(payload))) {
			return true
		}
	}
	return false
}

// isRequestBlock looks at the first fields of a header block. The static table has GET and POST at 2 and 3,
// the name :path at 4 and 5, and the schemes at 6 and 7, which are in no response.
func isRequestBlock(block []byte) bool {
	return slices.ContainsFunc(block[:min(len(block), 4)], func(c byte) bool { return c&^0x05 == 0x82 || c&^0x41 == 0x04 })
}

// headers holds the fields of a header block that the decoder uses.
type headers struct {
	method, path, status, contentType, grpcStatus string
	authority, traceID, contentLength             string
	// incomplete is set if a field is unknown, and proxied if a proxy has added one.
	incomplete, proxied bool
	// unnamed is the value of the previous field, if only its name is unknown. unnamedStatus is such
	// a value that is a number and precedes a text, as grpc-status precedes grpc-message.
	unnamed, unnamedStatus string
}

func (h *headers) add(f hpack.HeaderField) {
	isMessage := f.Value != "" && (f.Name == "" || f.Name == "grpc-message")
	if isMessage && h.unnamedStatus == "" && len(h.unnamed) <= 2 && strings.Trim(h.unnamed, "0123456789") == "" {
		h.unnamedStatus = h.unnamed
	}
	h.unnamed = ""
	switch f.Name {
	case "":
		h.incomplete, h.unnamed = true, f.Value
	case ":authority":
		h.authority = f.Value
	case "x-forwarded-for", "x-real-ip", "forwarded", "via":
		h.proxied = true
	case ":method":
		h.method = f.Value
	case ":path":
		h.path = f.Value
	case ":status":
		h.status = f.Value
	case "content-type":
		h.contentType = f.Value
	case "content-length":
		h.contentLength = f.Value
	case "grpc-status":
		h.grpcStatus = f.Value
	case "traceparent", "x-b3-traceid", "b3":
		setTraceID(&h.traceID, http1.Field{Name: []byte(f.Name), Value: []byte(f.Value[:min(len(f.Value), 64)])})
	}
}

// An http2Half is the state of one direction.
type http2Half struct {
	framed bool
	probe  probe
	frames h2.Scanner
	table  h2.Decoder
	// start is when the current frame began.
	start time.Duration
}

// newHalf returns the state at the start of a direction if fresh is set, and otherwise anywhere in it.
func newHalf(fresh bool) http2Half {
	half := http2Half{framed: fresh, frames: h2.Scanner{Keep: maxHeaderBlock}, table: h2.Decoder{MaxTable: maxTable}}
	if !fresh {
		half.table.Miss()
	}
	return half
}

// next consumes in up to the end of a frame, and returns that frame, or nil if it goes on.
func (half *http2Half) next(in *input) (f *h2.Frame, err error) {
	if half.frames.IsIdle() {
		half.start = in.time
	}
	if len(in.data) > 0 {
		f, in.data, err = half.frames.Scan(in.data)
		return f, err
	}
	if half.frames.Remaining() == 0 {
		return nil, h2.ErrMalformed // the header was not captured
	}
	_, n := in.take(half.frames.Remaining())
	return half.frames.Skip(n), nil
}

// streamMaybeGRPC is the step of a POST with an unknown content type.
const streamMaybeGRPC = 1

// http2Decoder decodes HTTP/2 and gRPC.
type http2Decoder struct {
	conn    *conn
	halves  [2]http2Half
	headers headers
	emit    func(hpack.HeaderField) // headers.add, which would allocate for each block
	streams map[uint32]*exchange
	// lastStream is the highest ID that has been counted.
	lastStream uint32
	// lastAccepted is the highest ID that the server will process.
	lastAccepted uint32
	// skips is set if requests may have been missed since then.
	skips   bool
	started bool
	// hasGRPC is set once a response has been that of gRPC.
	hasGRPC bool
}

func newHTTP2(c *conn) decoder {
	c.advice = CaptureAll
	d := &http2Decoder{conn: c, lastAccepted: math.MaxUint32}
	d.emit = d.headers.add
	return d
}

func (d *http2Decoder) acceptsEarly() bool { return true }

func (d *http2Decoder) size() int {
	size := 4*entrySize + len(d.streams)*exchangeSize
	for i := range d.halves {
		half := &d.halves[i]
		size += half.frames.Buffered() + half.table.Buffered()
	}
	return size
}

func (d *http2Decoder) decode(dir direction, in *input) {
	if !d.started {
		var fresh bool
		in.data, fresh = bytes.CutPrefix(in.data, []byte(http2.ClientPreface))
		d.halves[toServer] = newHalf(fresh)
		d.halves[toServer].framed = true
		// The server may have begun with its settings, or with the response to an upgrade.
		silent := fresh && d.conn.position(d.conn.side == Server).offset == 0
		d.halves[toClient] = newHalf(silent)
		d.started = true
	}
	half := &d.halves[dir]
	if !half.framed {
		half.framed = half.probe.find(in, h2.AreFrames)
	}
	if !half.framed && half.probe.n == 0 {
		d.forget(dir)
	}
	for half.framed && in.len() > 0 {
		if dir == toClient && half.frames.IsIdle() && d.isEarly(in.data) {
			return
		}
		f, err := half.next(in)
		if err != nil || (f != nil && !d.frame(dir, f, in.time)) {
			d.lose(dir)
		}
	}
	in.drop()
}

// isEarly reports whether data begins with the response to a request that may yet be seen.
func (d *http2Decoder) isEarly(data []byte) bool {
	if d.conn.side != Client || d.skips || len(data) < h2.HeaderSize {
		return false
	}
	h := h2.ParseHeader(data)
	return h.Type == http2.FrameHeaders && h.Stream%2 == 1 && h.Stream > d.lastStream
}

func (d *http2Decoder) lose(dir direction) {
	d.halves[dir] = newHalf(false)
	d.forget(dir)
}

// forget accounts for frames that were not seen.
func (d *http2Decoder) forget(dir direction) {
	d.skips = true
	if dir == toClient {
		d.abandon(StatusLost) // any of the streams may have ended
	}
	for _, x := range d.streams {
		if x.wait == due {
			x.wait = indefinite // the client may have reset it
		}
	}
}

// frame handles a frame that ended now, and reports whether it is valid.
func (d *http2Decoder) frame(dir direction, f *h2.Frame, now time.Duration) bool {
	switch x := d.streams[f.Stream]; {
	case f.HasFields():
		return d.endBlock(dir, f, now)
	case f.Type == http2.FrameData && x != nil:
		d.advance(x, dir, f, now)
	case f.Type == http2.FrameRSTStream && x != nil && !f.Truncated:
		d.reset(x, dir, http2.ErrCode(f.Number()), now)
		delete(d.streams, f.Stream)
	case f.Type == http2.FrameGoAway && dir == toClient && isGraceful(f):
		// The server ignores later streams, and the client repeats them on another connection.
		// nginx ends each connection so after 1,000 requests.
		d.lastAccepted = f.Number()
		maps.DeleteFunc(d.streams, func(id uint32, _ *exchange) bool { return id > d.lastAccepted })
	}
	return true
}

// isGraceful reports whether a GOAWAY frame is known to have no error.
func isGraceful(f *h2.Frame) bool {
	return len(f.Payload) >= 8 && http2.ErrCode(binary.BigEndian.Uint32(f.Payload[4:])) == http2.ErrCodeNo
}

func (d *http2Decoder) endBlock(dir direction, f *h2.Frame, now time.Duration) bool {
	half, id := &d.halves[dir], f.Stream
	complete, err := half.table.Decode(f, d.emit)
	fields := d.headers
	d.headers, fields.incomplete = headers{}, fields.incomplete || !complete
	if err != nil {
		return false
	}
	// A server push answers no request. Its block was decoded only to keep the HPACK table in step.
	if f.Type == http2.FramePushPromise || id%2 == 0 {
		return true
	}
	switch {
	case id > d.lastStream && dir == toServer:
		d.countSkipped(id - 2)
		d.lastStream, d.skips = id, false
		// After a GOAWAY, the server ignores later streams.
		if id <= d.lastAccepted {
			d.open(id, &fields, half.start)
		}
	case id > d.lastStream:
		// A response on a new stream means that its request was not captured.
		d.skips = true
		d.countSkipped(id)
	}
	if x := d.streams[id]; x != nil {
		if dir == toClient {
			d.respond(x, &fields, f.EndsStream())
		}
		d.advance(x, dir, f, now)
	}
	return true
}

// countSkipped reports the streams up to id as lost. Clients use every odd ID in turn.
func (d *http2Decoder) countSkipped(id uint32) {
	if !d.skips || d.lastStream == 0 || id <= d.lastStream {
		return
	}
	x := exchange{Request: d.conn.newRequest("http2", d.conn.now)}
	x.Weight *= min((id-d.lastStream)/2, maxPending) // the ID is the peer's to choose
	d.conn.tracker.reportUndecoded(&x, StatusLost)
	d.lastStream = id
}

func (d *http2Decoder) open(id uint32, h *headers, start time.Duration) {
	t := d.conn.tracker
	if h.proxied || h.method == "CONNECT" {
		d.conn.markIndirect()
	}
	if h.authority != "" {
		d.conn.claimHost([]byte(h.authority), true)
	}
	x := &exchange{Request: d.conn.newRequest("http2", start)}
	x.TraceID = h.traceID
	if h.method != "" {
		x.Operation = t.method([]byte(h.method[:min(len(h.method), maxMethod)]))
	}
	grpc := isGRPCType(h.contentType)
	if grpc && isGRPCPath(h.path) {
		x.Route = h.path
	} else {
		x.Route, _ = d.conn.route([]byte(h.path[:min(len(h.path), maxPath)]), len(h.path) > maxPath)
	}
	if grpc {
		x.setGRPC()
		x.wait = indefinite // until the client has sent all of its messages
	} else if h.incomplete && h.contentType == "" && h.method == "POST" {
		x.step, x.wait = streamMaybeGRPC, indefinite
	}
	if len(d.streams) == maxPending {
		t.reportUndecoded(x, StatusMemory)
		return
	}
	if d.streams == nil {
		d.streams = make(map[uint32]*exchange)
	}
	d.streams[id] = x
}

func isGRPCType(contentType string) bool {
	return contentType == "application/grpc" || strings.HasPrefix(contentType, "application/grpc+")
}

// setGRPC turns a request of HTTP/2 into a call of the method that its route names, if it is known.
func (x *exchange) setGRPC() {
	x.Protocol, x.Operation, x.HTTPStatus, x.step = "grpc", "", 0, 0
	if isGRPCPath(x.Route) {
		x.Operation = x.Route[strings.LastIndexByte(x.Route, '/')+1:]
	}
	if x.Outcome != Error {
		x.Status, x.Outcome = "", Unknown // only the trailers tell
	}
}

// isGRPCPath matches /package.Service/Method.
func isGRPCPath(path string) bool {
	const nameBytes = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./"
	return len(path) <= httppath.MaxRPCPath && strings.Count(path, "/") == 2 && path[0] == '/' && strings.Trim(path, nameBytes) == ""
}

// grpcCodes are the names in https://grpc.io/docs/guides/status-codes.
var grpcCodes = strings.Fields(`OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND ALREADY_EXISTS
	PERMISSION_DENIED RESOURCE_EXHAUSTED FAILED_PRECONDITION ABORTED OUT_OF_RANGE UNIMPLEMENTED INTERNAL UNAVAILABLE
	DATA_LOSS UNAUTHENTICATED`)

// respond applies the headers or trailers of a response.
func (d *http2Decoder) respond(x *exchange, h *headers, last bool) {
	status, _ := strconv.Atoi(h.status)
	if status >= 100 && status < 200 {
		return
	}
	first := x.wait != streaming
	x.wait = streaming
	if first {
		x.count = parseLength(h.contentLength)
	}
	// Only gRPC has trailers in practice. A call that fails at once has them in its only block.
	unknownTrailers := h.incomplete && last && (!first || (d.hasGRPC && status == 200 && h.contentType == ""))
	if x.step == streamMaybeGRPC && (unknownTrailers || h.grpcStatus != "" || isGRPCType(h.contentType)) {
		x.setGRPC()
	}
	d.hasGRPC = d.hasGRPC || x.Protocol == "grpc"
	if h.grpcStatus == "" && last && status <= 200 {
		h.grpcStatus = h.unnamedStatus
	}
	setStreamStatus(x, h, status, last)
}

// parseLength returns the bytes of a body that a Content-Length announces, or else the largest number.
func parseLength(value string) int {
	if value == "" { // an error would allocate
		return math.MaxInt
	}
	length, _ := strconv.Atoi(value) // a malformed one promises nothing
	return length
}

// noteCutOff notes that a stream has stopped without its last frame. A client that has all of the announced
// body need not wait for that.
func noteCutOff(x *exchange) {
	if x.count > 0 {
		x.missEnd()
	}
}

// setStreamStatus sets the status and the outcome of x from a block of headers, which ends the stream if
// last is set. status is the block's HTTP status, or 0.
func setStreamStatus(x *exchange, h *headers, status int, last bool) {
	grpc := x.Protocol == "grpc"
	switch {
	case grpc && h.grpcStatus != "":
		code, err := strconv.ParseUint(h.grpcStatus, 10, 8)
		if err != nil || int(code) >= len(grpcCodes) {
			code = 2 // as clients do
		}
		x.Status, x.Outcome = grpcCodes[code], OK
		if code != 0 {
			x.Outcome = Error
		}
	case status > 200 && status < 1000 && grpc:
		x.fail(httpStatuses[status]) // from a proxy
	case grpc && last && !h.incomplete && x.Outcome == Unknown:
		x.fail(grpcCodes[2])
	case !grpc && status >= 200 && status < 1000:
		x.setHTTPStatus(status)
	}
	// A call of gRPC that fails at once has the status 200 too.
	mayBeTrailers := last && h.incomplete && h.contentType == ""
	if x.step == streamMaybeGRPC && mayBeTrailers && status == http.StatusOK {
		x.Status, x.Outcome = "", Unknown
	}
}

// advance counts a DATA frame or a header block of x.
func (d *http2Decoder) advance(x *exchange, dir direction, f *h2.Frame, now time.Duration) {
	last := f.EndsStream()
	if dir == toServer {
		x.RequestBytes += uint64(f.Size)
		x.active = now
		if last && x.wait == indefinite {
			x.wait = due
		}
		return
	}
	x.ResponseBytes += uint64(f.Size)
	if f.Type == http2.FrameData {
		x.count -= f.Length // the rest of the body
	}
	if last {
		d.conn.setEnd(&x.Request, now)
		d.conn.tracker.report(x, now)
		delete(d.streams, f.Stream)
	}
}

func (d *http2Decoder) reset(x *exchange, dir direction, code http2.ErrCode, now time.Duration) {
	name := "RST_STREAM"
	if code <= http2.ErrCodeHTTP11Required {
		name = code.String()
	}
	benign := code == http2.ErrCodeNo || (dir == toServer && code == http2.ErrCodeCancel)
	switch {
	case benign && x.wait == streaming:
		if dir == toClient {
			noteCutOff(x)
		}
		d.conn.tracker.report(x, now)
	case dir == toServer && x.wait != streaming:
		// The client has given up.
		x.Status = name
		d.conn.tracker.reportUnanswered(x, now)
	default:
		x.fail(name)
		d.conn.tracker.report(x, now)
	}
}

func (*http2Decoder) expire(time.Duration) {}

func (d *http2Decoder) waiting(since time.Duration, visit func(*exchange)) {
	for _, x := range d.streams {
		if x.wait == due && x.active <= since {
			visit(x)
		}
	}
}

func (d *http2Decoder) close(now time.Duration) {
	for _, x := range d.streams {
		if x.wait == streaming {
			noteCutOff(x)
			d.conn.tracker.report(x, now)
		} else {
			d.conn.tracker.reportUnanswered(x, now)
		}
	}
}

func (d *http2Decoder) abandon(why string) {
	for _, x := range d.streams {
		d.conn.tracker.reportUndecoded(x, why)
	}
	clear(d.streams)
}
