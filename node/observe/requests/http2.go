//go:build linux

package requests

import (
	"bytes"
	"encoding/binary"
	"errors"
	"maps"
	"math"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/http1"
)

const (
	frameHeaderSize = 9
	// maxHeaderBlock limits the compressed headers that are decoded, in bytes.
	maxHeaderBlock = 64 << 10
	// maxPath limits the work for a path, which one byte can repeat from the table.
	maxPath = 1 << 10
	// The initial size of a header table, and the largest that is followed (RFC 7541, section 4).
	defaultTable, maxTable = 4 << 10, 64 << 10
)

// A frameHeader is the start of a frame (RFC 9113, section 4.1).
type frameHeader []byte

func (h frameHeader) length() int             { return int(h[0])<<16 | int(h[1])<<8 | int(h[2]) }
func (h frameHeader) kind() http2.FrameType   { return http2.FrameType(h[3]) }
func (h frameHeader) has(f http2.Flags) bool  { return http2.Flags(h[4]).Has(f) }
func (h frameHeader) stream() uint32          { return binary.BigEndian.Uint32(h[5:]) }
func (h frameHeader) onlyHas(flags byte) bool { return h[4]&^flags == 0 }

// isUsual reports whether the header is unlikely to be payload that only resembles a frame header.
func (h frameHeader) isUsual() bool {
	// Clients open the odd streams. The flags and fixed lengths are those of RFC 9113, section 6.
	onStream := h.stream()%2 == 1 && h.stream() < 1<<31
	switch h.kind() {
	case http2.FrameData:
		return onStream && h.onlyHas(0x09) && h.length() <= 1<<20
	case http2.FrameHeaders, http2.FrameContinuation:
		return onStream && h.onlyHas(0x2d) && h.length() > 0 && h.length() <= maxHeaderBlock
	case http2.FramePriority:
		return onStream && h.onlyHas(0) && h.length() == 5
	case http2.FrameRSTStream:
		return onStream && h.onlyHas(0) && h.length() == 4
	case http2.FrameSettings:
		return h.stream() == 0 && h.onlyHas(1) && h.length()%6 == 0 && h.length() < 256
	case http2.FramePing:
		return h.stream() == 0 && h.onlyHas(1) && h.length() == 8
	case http2.FrameGoAway:
		return h.stream() == 0 && h.onlyHas(0) && h.length() >= 8 && h.length() < 4096
	case http2.FrameWindowUpdate:
		return h.onlyHas(0) && h.length() == 4
	}
	return false
}

// scanFrames reports whether data is a series of frames, and whether one of them is a request or a
// ping, which is all that an idle connection shows.
func scanFrames(data []byte) (ok, hasRequest bool) {
	for len(data) >= frameHeaderSize {
		h, body := frameHeader(data), data[frameHeaderSize:]
		if !h.isUsual() {
			return false, false
		}
		if h.kind() == http2.FrameHeaders {
			block := headerBlock(&message{header: h, body: body[:min(len(body), h.length())], length: h.length()})
			// The static table has GET and POST at 2 and 3, the name :path at 4 and 5, and the
			// schemes at 6 and 7. They come among the first fields, and are in no response.
			for _, c := range block[:min(len(block), 4)] {
				hasRequest = hasRequest || c&^0x05 == 0x82 || c&^0x41 == 0x04
			}
		}
		hasRequest = hasRequest || h.kind() == http2.FramePing
		ok, data = true, body[min(len(body), h.length()):]
	}
	return ok, hasRequest
}

func startsFrame(data []byte) bool {
	ok, _ := scanFrames(data)
	return ok
}

func startsHTTP2(data []byte) bool {
	_, hasRequest := scanFrames(data)
	return hasRequest || bytes.HasPrefix(data, []byte(http2.ClientPreface))
}

var frameFormat = format{frameHeaderSize, func(header []byte) (length, keep int, ok bool) {
	h := frameHeader(header)
	switch h.kind() {
	case http2.FrameHeaders, http2.FrameContinuation, http2.FramePushPromise:
		keep = maxHeaderBlock
	case http2.FrameRSTStream, http2.FrameGoAway:
		keep = 8
	}
	return h.length(), keep, h.stream() < 1<<31
}}

// headerBlock returns the captured part of the compressed headers in a frame.
func headerBlock(m *message) []byte {
	h, start, end := frameHeader(m.header), 0, m.length
	if h.kind() != http2.FrameContinuation && h.has(http2.FlagHeadersPadded) && len(m.body) > 0 {
		start, end = 1, end-int(m.body[0])
	}
	if h.kind() == http2.FramePushPromise {
		start += 4
	} else if h.kind() == http2.FrameHeaders && h.has(http2.FlagHeadersPriority) {
		start += 5
	}
	end = max(min(end, len(m.body)), 0)
	return m.body[min(start, end):end]
}

// headers holds the fields of a header block that the decoder uses.
type headers struct {
	method, path, status, contentType, grpcStatus string
	authority, traceID                            string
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
	case "grpc-status":
		h.grpcStatus = f.Value
	case "traceparent", "x-b3-traceid", "b3":
		setTraceID(&h.traceID, http1.Field{Name: []byte(f.Name), Value: []byte(f.Value[:min(len(f.Value), 64)])})
	}
}

// placeholders is a header block that fills a table with nameless entries.
//
// Indexes count from the newest entry. So a table that starts with these resolves an index to
// the right field if that was added since, and to a placeholder otherwise. No real entry is
// smaller, so none is evicted too early.
var placeholders = bytes.Repeat([]byte{0x40, 0, 0}, defaultTable/32)

// An http2Half is the state of one direction.
type http2Half struct {
	framer framer
	framed bool
	probe  probe

	table *hpack.Decoder // nil until needed
	// missed is set if the next table must start with placeholders.
	missed bool
	// tableSize is the largest size that the table has been allowed. Its array never shrinks.
	tableSize int

	// opening is the first frame of the header block that is being collected, or has no header.
	opening       message
	openingHeader [frameHeaderSize]byte
	block         []byte
	truncated     bool
}

// decodeBlock decodes the collected block into h.
func (half *http2Half) decodeBlock(h *headers) error {
	if half.table == nil {
		half.table, half.tableSize = hpack.NewDecoder(defaultTable, func(hpack.HeaderField) {}), defaultTable
		if half.missed {
			if _, err := half.table.DecodeFull(placeholders); err != nil {
				return err
			}
		}
		half.table.SetEmitFunc(h.add)
	}
	// The decoder refuses any update beyond the size that is counted.
	half.tableSize = max(half.tableSize, findTableSize(half.block))
	half.table.SetAllowedMaxDynamicTableSize(uint32(half.tableSize))
	_, err := half.table.Write(half.block)
	if half.missed && isInvalidIndex(err) {
		half.truncated, err = true, nil // the sender's table is larger than the placeholders
	}
	if half.truncated {
		half.table, half.missed, h.incomplete = nil, true, true
		return err
	}
	if err != nil {
		return err
	}
	if err := half.table.Close(); err != nil || cap(half.block) <= defaultTable {
		return err
	}
	// The decoder keeps its latest input in memory.
	_, err = half.table.DecodeFull(staticField)
	return err
}

func isInvalidIndex(err error) bool {
	failure, _ := errors.AsType[hpack.DecodingError](err)
	_, ok := errors.AsType[hpack.InvalidIndexError](failure.Err)
	return ok
}

// staticField is a header block that leaves the table as it is.
var staticField = []byte{0x82}

// findTableSize returns the largest size, up to maxTable, that the updates at the start of a header
// block set (RFC 7541, sections 5.1 and 6.3).
func findTableSize(block []byte) (largest int) {
	const update, prefix = 0x20, 0x1f
	for len(block) > 0 && block[0]&^prefix == update {
		size, n := uint64(0), 0
		if block[0]&prefix == prefix {
			size, n = binary.Uvarint(block[1:])
		}
		largest = max(largest, int(min(size, maxTable-prefix))+int(block[0]&prefix))
		block = block[1+max(n, 0):]
	}
	return largest
}

// streamMaybeGRPC is the step of a POST with an unknown content type.
const streamMaybeGRPC = 1

// http2Decoder decodes HTTP/2 and gRPC.
type http2Decoder struct {
	conn    *conn
	halves  [2]http2Half
	headers headers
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
	return &http2Decoder{conn: c, lastAccepted: math.MaxUint32}
}

func (d *http2Decoder) acceptsEarly() bool { return true }

func (d *http2Decoder) size() int {
	size := 4*entrySize + len(d.streams)*exchangeSize
	for i := range d.halves {
		half := &d.halves[i]
		size += cap(half.framer.body) + cap(half.block) + 4*half.tableSize
	}
	return size
}

func (d *http2Decoder) decode(dir direction, in *input) {
	if !d.started {
		var fresh bool
		in.data, fresh = bytes.CutPrefix(in.data, []byte(http2.ClientPreface))
		d.halves[toServer] = http2Half{framed: true, missed: !fresh}
		// The server may have begun with its settings, or with the response to an upgrade.
		silent := fresh && d.conn.position(d.conn.side == Server).offset == 0
		d.halves[toClient] = http2Half{framed: silent, missed: !silent}
		d.started = true
	}
	half := &d.halves[dir]
	if !half.framed {
		half.framed = half.probe.find(in, startsFrame)
	}
	if !half.framed && half.probe.n == 0 {
		d.forget(dir)
	}
	for half.framed && in.len() > 0 {
		if dir == toClient && half.framer.isIdle() && d.isEarly(in.data) {
			return
		}
		m, r := half.framer.next(in, &frameFormat)
		if r == exhausted {
			break
		}
		if r != complete || !d.frame(dir, &m, in.time) {
			d.lose(dir)
		}
	}
	in.drop()
}

// isEarly reports whether data begins with the response to a request that may yet be seen.
func (d *http2Decoder) isEarly(data []byte) bool {
	if d.conn.side != Client || d.skips || len(data) < frameHeaderSize {
		return false
	}
	h := frameHeader(data)
	return h.kind() == http2.FrameHeaders && h.stream()%2 == 1 && h.stream() > d.lastStream
}

func (d *http2Decoder) lose(dir direction) {
	d.halves[dir] = http2Half{}
	d.forget(dir)
}

// forget accounts for frames that were not seen.
func (d *http2Decoder) forget(dir direction) {
	d.halves[dir].missed, d.skips = true, true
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
func (d *http2Decoder) frame(dir direction, m *message, now time.Duration) bool {
	half, h := &d.halves[dir], frameHeader(m.header)
	if (h.kind() == http2.FrameContinuation) != (half.opening.header != nil) {
		return false
	}
	x := d.streams[h.stream()]
	switch h.kind() {
	case http2.FrameHeaders, http2.FramePushPromise:
		half.opening = message{header: append(half.openingHeader[:0], h...), length: -frameHeaderSize, start: m.start}
		fallthrough
	case http2.FrameContinuation:
		half.opening.length += int(m.size())
		if !half.truncated {
			half.block = append(half.block, headerBlock(m)...)
			half.truncated = m.truncated() || len(half.block) > maxHeaderBlock
		}
		if h.has(http2.FlagHeadersEndHeaders) {
			return d.endBlock(dir, now)
		}
	case http2.FrameData:
		if x != nil {
			d.advance(x, dir, m, now)
		}
	case http2.FrameRSTStream:
		if x != nil && len(m.body) == 4 {
			d.reset(x, dir, http2.ErrCode(binary.BigEndian.Uint32(m.body)), now)
			delete(d.streams, h.stream())
		}
	case http2.FrameGoAway:
		if dir == toClient && len(m.body) == 8 && http2.ErrCode(binary.BigEndian.Uint32(m.body[4:])) == http2.ErrCodeNo {
			// The server ignores later streams, and the client repeats them on another connection.
			// nginx ends each connection so after 1,000 requests.
			d.lastAccepted = binary.BigEndian.Uint32(m.body)
			maps.DeleteFunc(d.streams, func(id uint32, _ *exchange) bool { return id > d.lastAccepted })
		}
	}
	return true
}

func (d *http2Decoder) endBlock(dir direction, now time.Duration) bool {
	half := &d.halves[dir]
	err := half.decodeBlock(&d.headers)
	fields, m := d.headers, half.opening
	d.headers, half.opening, half.block, half.truncated = headers{}, message{}, half.block[:0], false
	// Do not keep a large buffer for the life of the connection.
	if cap(half.block) > defaultTable {
		half.block = nil
	}
	if err != nil {
		return false
	}
	h := frameHeader(m.header)
	id := h.stream()
	// A server push answers no request. Its block was decoded only to keep the HPACK table in step.
	if h.kind() == http2.FramePushPromise || id%2 == 0 {
		return true
	}
	switch {
	case id > d.lastStream && dir == toServer:
		d.countSkipped(id - 2)
		d.lastStream, d.skips = id, false
		// After a GOAWAY, the server ignores later streams.
		if id <= d.lastAccepted {
			d.open(id, &fields, m.start)
		}
	case id > d.lastStream:
		// A response on a new stream means that its request was not captured.
		d.skips = true
		d.countSkipped(id)
	}
	if x := d.streams[id]; x != nil {
		if dir == toClient {
			d.respond(x, &fields, h.has(http2.FlagHeadersEndStream))
		}
		d.advance(x, dir, &m, now)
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
		x.Route = t.route([]byte(h.path[:min(len(h.path), maxPath)]), len(h.path) > maxPath)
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
	if x.Outcome == OK {
		x.Status = ""
	}
}

// maxRPCPath is more than the length of any method's full name.
const maxRPCPath = 256

// isGRPCPath matches /package.Service/Method.
func isGRPCPath(path string) bool {
	const nameBytes = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./"
	return len(path) <= maxRPCPath && strings.Count(path, "/") == 2 && path[0] == '/' && strings.Trim(path, nameBytes) == ""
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
	case grpc && last && !h.incomplete && x.Outcome == OK:
		x.fail(grpcCodes[2])
	case !grpc && status >= 200 && status < 1000:
		x.setHTTPStatus(status)
	}
}

// advance counts a DATA frame or a header block of x.
func (d *http2Decoder) advance(x *exchange, dir direction, m *message, now time.Duration) {
	h := frameHeader(m.header)
	last := h.has(http2.FlagDataEndStream)
	if dir == toServer {
		x.RequestBytes += m.size()
		x.active = now
		if last && x.wait == indefinite {
			x.wait = due
		}
		return
	}
	x.ResponseBytes += m.size()
	if last {
		d.conn.setEnd(&x.Request, now)
		d.conn.tracker.report(x, now)
		delete(d.streams, h.stream())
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
