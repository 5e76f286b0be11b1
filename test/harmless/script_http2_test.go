//go:build e2e

package harmless

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"strings"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// An http2Request is a stream's fields as pairs of names and values, and what follows them.
type http2Request struct {
	fields, trailers []string
	body             string
	padding          uint8
	split, priority  bool
}

func get(scheme, path string, more ...string) http2Request {
	return http2Request{fields: append([]string{":method", "GET", ":scheme", scheme, ":authority", "a", ":path", path}, more...)}
}

// webSocket is a request of RFC 8441.
var webSocket = http2Request{
	fields: []string{":method", "CONNECT", ":protocol", "websocket", ":scheme", "http", ":authority", "a", ":path", "/chat"}, body: "hello",
}

// oddStreams are merely tolerated, or not even that. Each server decides for itself.
var oddStreams = []http2Request{
	webSocket,
	get("http", "/sale/50%"),
	get("http", "/a b"),
	get("http", "/reset"),
	get("http", "/close"),
	get("ftp", "/"),
	get("http", "/", "Upper", "case"),
	get("http", "/", "connection", "close"),
	get("http", "/", "te", "gzip"),
	get("http", "/", "x-a", " spaces "),
	get("http", "/", "host", "b"),
	get("http", "/", "content-length", "0", "content-length", "0"),
	get("http", "/", "x-a", "1", ":late", "1"),
	{fields: []string{":path", "/", ":scheme", "http", ":method", "GET"}},
	{fields: []string{":method", "OPTIONS", ":scheme", "http", ":authority", "a", ":path", "*"}},
}

// An http2Talk is a caller's HTTP/2 connection.
type http2Talk struct {
	*talk
	frames  *http2.Framer
	out     bytes.Buffer // of frames
	block   bytes.Buffer // of encoder
	encoder *hpack.Encoder
	decoder *hpack.Decoder
	next    uint32
	// settings are the server's first. leaving is set once it has asked for a new connection.
	settings string
	leaving  bool
}

// connect opens a connection, and waits for the server's settings.
func (h *http2Talk) connect() {
	h.conn, h.next, h.settings, h.leaving = h.dial(), 1, "", false
	h.frames, h.encoder, h.decoder = http2.NewFramer(&h.out, h.conn), hpack.NewEncoder(&h.block), hpack.NewDecoder(4096, nil)
	h.out.WriteString(http2.ClientPreface)
	_ = h.frames.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20}, http2.Setting{ID: 0x99, Val: 1})
	_ = h.frames.WriteWindowUpdate(0, 1<<30)
	for h.settings == "" && h.ended == "" {
		h.readFrame(nil)
	}
}

// talkHTTP2 makes the exchanges of the script, and returns all fields and data that the caller got, and how each stream ended.
func (t *talk) talkHTTP2() string {
	h := &http2Talk{talk: t}
	h.connect()
	defer func() { h.conn.Close() }()
	var seen []string
	for range 1 + t.random.IntN(4) {
		var requests []http2Request
		for range 1 + t.random.IntN(3) {
			requests = append(requests, h.request())
		}
		_ = h.frames.WriteRawFrame(0xfa, 1, 0, []byte("unknown"))
		seen = append(seen, h.exchange(requests...)...)
		if t.pause() {
			h.visitDeveloper()
		}
		if h.leaving { // as a connection from before the intercept is asked to
			h.conn.Close()
			h.connect()
		}
	}
	seen = append(seen, h.exchange(pick(t, oddStreams...))...)
	return strings.Join(append(seen, h.settings, "ended: "+h.ended), "\n")
}

// request returns a legal request. All bodies of a script fit in the smallest window.
func (h *http2Talk) request() http2Request {
	r := get(pick(h.talk, "http", "https"), pick(h.talk, "/", "/hints", "/large", "/a%2Fb/../c?x=%zz;y", "//a"))
	for range h.random.IntN(6) {
		r.fields = append(r.fields, pick(h.talk, "x-a", "x-b", "cookie", "x-secret", "x-dev"), pick(h.talk, "same", h.text(40)))
	}
	r.padding, r.split, r.priority = pick[uint8](h.talk, 0, 0, 9), h.random.IntN(4) == 0, h.random.IntN(4) == 0
	if h.random.IntN(2) == 0 && h.server.name != "nginx-h2" { // nginx resets a stream whose body it does not need
		r.fields[1], r.body, r.trailers = "POST", h.text(4000), pick(h.talk, nil, []string{"x-sum", "1"})
	}
	return r
}

func (h *http2Talk) writeFields(id uint32, r http2Request, pairs []string, endStream bool) {
	h.block.Reset()
	for pair := range slices.Chunk(pairs, 2) {
		_ = h.encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1], Sensitive: pair[0] == "x-secret"})
	}
	p := http2.HeadersFrameParam{StreamID: id, BlockFragment: h.block.Bytes(), EndStream: endStream, EndHeaders: !r.split}
	if r.priority {
		p.Priority.Weight = 7
	}
	if r.split {
		p.BlockFragment = p.BlockFragment[:1]
		defer func() { _ = h.frames.WriteContinuation(id, true, h.block.Bytes()[1:]) }()
	} else {
		p.PadLength = r.padding
	}
	_ = h.frames.WriteHeaders(p)
}

// exchange sends requests at once, and returns what came back on each stream.
func (h *http2Talk) exchange(requests ...http2Request) (responses []string) {
	open := map[uint32]*string{}
	responses = make([]string, len(requests))
	for i, r := range requests {
		id := h.next
		h.next, open[id], h.sent = id+2, &responses[i], append(h.sent, fmt.Sprintf("%.40q", r.fields))
		h.writeFields(id, r, r.fields, r.body == "")
		if r.body != "" {
			_ = h.frames.WriteDataPadded(id, r.trailers == nil, []byte(r.body), make([]byte, r.padding))
		}
		if r.trailers != nil {
			h.writeFields(id, http2Request{}, r.trailers, true)
		}
	}
	for len(open) > 0 && h.ended == "" {
		h.readFrame(open)
	}
	return responses
}

// readFrame sends what is written, and adds the next frame to the response of its stream.
func (h *http2Talk) readFrame(open map[uint32]*string) {
	_, _ = io.Copy(h.conn, &h.out) // the read has the cause of a failure
	frame, err := h.frames.ReadFrame()
	if err != nil {
		h.ended = describeError(err)
		return
	}
	text, ended := "", false
	switch f := frame.(type) {
	case *http2.SettingsFrame:
		h.noteSettings(f)
	case *http2.PingFrame:
		_ = h.frames.WritePing(true, f.Data)
	case *http2.GoAwayFrame:
		h.leaving = true
		if f.ErrCode != http2.ErrCodeNo || f.LastStreamID+2 < h.next {
			h.ended = fmt.Sprint("GOAWAY ", f.ErrCode)
		}
	case *http2.HeadersFrame:
		fields, err := h.decoder.DecodeFull(f.HeaderBlockFragment())
		text, ended = fmt.Sprintln(fields, err), f.StreamEnded()
	case *http2.DataFrame:
		text, ended = string(f.Data()), f.StreamEnded()
	case *http2.RSTStreamFrame:
		text, ended = fmt.Sprint("reset with ", f.ErrCode), true
	}
	if response := open[frame.Header().StreamID]; response != nil {
		*response += text
	}
	if ended {
		delete(open, frame.Header().StreamID)
	}
}

func (h *http2Talk) noteSettings(f *http2.SettingsFrame) {
	if f.IsAck() {
		return
	}
	if h.settings == "" {
		h.settings = "settings:"
		for i := range f.NumSettings() {
			h.settings += " " + f.Setting(i).String()
		}
	}
	_ = h.frames.WriteSettingsAck()
}

// visitDeveloper sends a request that matches the filter, and keeps it out of the transcript.
func (h *http2Talk) visitDeveloper() {
	defer h.endVisit()
	r := get("http", "/", "x-a", "same", "x-dev", "me")
	r.fields[1], r.body = "POST", "body"
	if got := h.exchange(r)[0]; !strings.Contains(got, developer) {
		h.t.Errorf("%v: a request that matches got %q", h.talk, got)
	}
}
