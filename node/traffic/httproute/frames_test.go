package httproute

import (
	"bytes"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/h2"
)

// A framePeer is a peer that speaks HTTP/2 frame by frame. It compresses its heads, as real peers do.
type framePeer struct {
	*http2.Framer
	peer
	block   *bytes.Buffer
	encoder *hpack.Encoder
	decoder *hpack.Decoder
	// fields are those of the last HEADERS frame that await has read.
	fields *[]string
}

func (p peer) startFrames(preface string, settings ...http2.Setting) framePeer {
	p.send(preface)
	fp := framePeer{Framer: http2.NewFramer(p, p), peer: p, block: new(bytes.Buffer), fields: new([]string)}
	fp.encoder = hpack.NewEncoder(fp.block)
	fp.decoder = hpack.NewDecoder(h2.DefaultTableSize, func(f hpack.HeaderField) {
		if f.Sensitive {
			f.Name = "!" + f.Name
		}
		*fp.fields = append(*fp.fields, f.Name, f.Value)
	})
	_ = fp.WriteSettings(settings...)
	return fp
}

func request(pairs ...string) []string {
	return append([]string{":method", "POST", ":scheme", "http", ":path", "/"}, pairs...)
}

// encode returns a field block. A name that starts with "!" is never to be indexed.
func (p framePeer) encode(pairs ...string) []byte {
	p.block.Reset()
	for pair := range slices.Chunk(pairs, 2) {
		name, sensitive := strings.CutPrefix(pair[0], "!")
		_ = p.encoder.WriteField(hpack.HeaderField{Name: name, Value: pair[1], Sensitive: sensitive})
	}
	return p.block.Bytes()
}

func (p framePeer) sendHeaders(stream uint32, end bool, pairs ...string) {
	_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: p.encode(pairs...), EndStream: end, EndHeaders: true})
}

func (p framePeer) post(stream uint32, header, body string) {
	p.sendHeaders(stream, false, request(header, "1")...)
	_ = p.WriteData(stream, true, []byte(body))
}

// await returns the next frame of a kind that has a payload.
func (p framePeer) await(kind http2.FrameType) http2.Frame {
	p.t.Helper()
	for {
		frame, err := p.ReadFrame()
		if f, ok := frame.(interface{ HeaderBlockFragment() []byte }); ok && err == nil {
			*p.fields = nil
			if _, err = p.decoder.Write(f.HeaderBlockFragment()); err == nil {
				err = p.decoder.Close()
			}
		}
		if err != nil {
			p.t.Fatalf("await %v: %v", kind, err)
		}
		if h := frame.Header(); h.Type == kind && h.Length > 0 {
			return frame
		}
		// Some callers fail their queued requests on any such frame.
		if f, ok := frame.(*http2.GoAwayFrame); ok {
			p.t.Fatalf("await %v: got %v", kind, f)
		}
	}
}

func (p framePeer) check(want, got []any) {
	p.t.Helper()
	if d := cmp.Diff(want, got); d != "" {
		p.t.Fatalf("frame (-want +got):\n%s", d)
	}
}

func (p framePeer) expectData(stream uint32, want string) {
	p.t.Helper()
	frame := p.await(http2.FrameData).(*http2.DataFrame)
	p.check([]any{stream, want}, []any{frame.StreamID, string(frame.Data())})
}

func (p framePeer) expectFields(stream uint32, want ...string) {
	p.t.Helper()
	id := p.await(http2.FrameHeaders).Header().StreamID
	p.check([]any{stream, want}, []any{id, *p.fields})
}

func (p framePeer) expectStatus(stream uint32, want string) {
	p.t.Helper()
	id := p.await(http2.FrameHeaders).Header().StreamID
	p.check([]any{stream, want}, []any{id, (*p.fields)[1]})
}

func (p framePeer) expectStreamReset(stream uint32, code http2.ErrCode) {
	p.t.Helper()
	frame := p.await(http2.FrameRSTStream).(*http2.RSTStreamFrame)
	p.check([]any{stream, code}, []any{frame.StreamID, frame.ErrCode})
}

func (p framePeer) expectGoAway(last uint32) {
	p.t.Helper()
	p.check([]any{last}, []any{p.await(http2.FrameGoAway).(*http2.GoAwayFrame).LastStreamID})
}

// sync waits for the answer to a ping.
func (p framePeer) sync() {
	p.t.Helper()
	_ = p.WritePing(false, [8]byte{})
	p.await(http2.FramePing)
}

// A framedConn holds the ends of one caller's connection.
type framedConn struct {
	*fixture
	client, server, laptop framePeer
}

// startStream returns a connection on which stream 1 awaits the application's response.
func startStream(t *testing.T, settings ...http2.Setting) framedConn {
	t.Parallel()
	c := framedConn{fixture: newFixture(t)}
	c.client = c.call("").startFrames(http2Preface)
	c.client.post(1, "x-other", "body")
	c.server = c.accept(c.app, http2Preface).startFrames("", append(settings, http2.Setting{ID: http2.SettingEnableConnectProtocol, Val: 1})...)
	c.server.expectData(1, "body")
	c.client.await(http2.FrameSettings)
	return c
}

// startMixed is like startStream, and stream 3 awaits the developer's response.
func startMixed(t *testing.T, settings ...http2.Setting) framedConn {
	c := startStream(t, settings...)
	c.client.post(3, "x-dev", "body")
	c.laptop = c.accept(c.dev, http2Preface).startFrames("")
	c.laptop.expectData(3, "body")
	return c
}

// oddFrames returns frames of all kinds, of which some are merely tolerated.
func oddFrames() string {
	var out bytes.Buffer
	p := framePeer{Framer: http2.NewFramer(&out, nil), block: new(bytes.Buffer)}
	p.AllowIllegalWrites, p.encoder = true, hpack.NewEncoder(p.block)
	_ = p.WriteSettings(http2.Setting{ID: 0x99, Val: 7}, http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 3})
	_, _ = p.WriteSettingsAck(), p.WritePriority(9, http2.PriorityParam{StreamDep: 1, Weight: 3})
	block := p.encode(":path", "/sale/50%", "Upper", "\x00", ":scheme", "https", "connection", "close")
	_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:5], PadLength: 9, Priority: http2.PriorityParam{Weight: 1}})
	_, _ = p.WriteContinuation(1, false, nil), p.WriteContinuation(1, true, block[5:])
	_, _ = p.WriteDataPadded(1, false, []byte("data"), make([]byte, 3)), p.WriteRawFrame(0xfa, 0xff, 1, []byte("unknown"))
	p.encoder.SetMaxDynamicTableSize(100)
	p.encoder.SetMaxDynamicTableSize(4000) // two updates in one block
	_ = p.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2, BlockFragment: p.encode("a", "b"), EndHeaders: true})
	_, _ = p.WritePing(false, [8]byte{1}), p.WriteWindowUpdate(0, 0)
	_, _ = p.WriteRSTStream(1, 0x1234), p.WriteGoAway(h2.MaxStream, http2.ErrCodeEnhanceYourCalm, []byte("debug"))
	return out.String()
}

func TestFramesPassByteForByte(t *testing.T) {
	for name, last := range map[string]string{
		"readable":     "",
		"cut":          "\x00\x00\x09\x00\x00\x00\x00\x00\x01cut",
		"bad block":    "\x00\x00\x01\x01\x04\x00\x00\x00\x03\x80",
		"bad padding":  "\x00\x00\x01\x00\x08\x00\x00\x00\x03\x09",
		"continuation": "\x00\x00\x00\x09\x04\x00\x00\x00\x03",
		"not a frame":  get,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, frames := newFixture(t), oddFrames()
			caller := f.call(http2Preface + frames)
			app := f.accept(f.app, http2Preface+frames)
			app.pass(caller, frames)
			if _, lost := f.events.Load(PassedUnparsed); lost {
				t.Error("the router could not follow the frames")
			}
			for _, ends := range [][2]peer{{caller, app}, {app, caller}} {
				ends[0].send(last)
				_ = ends[0].CloseWrite()
				ends[1].expect(last)
				ends[1].expectEOF()
			}
		})
	}
}

func TestApplicationWithoutHTTP2(t *testing.T) {
	const refusal = "HTTP/1.1 400 Bad Request\r\n\r\n"
	for _, header := range []string{"x-dev", "x-other"} {
		f := newFixture(t)
		client := f.call("").startFrames(http2Preface)
		client.post(1, header, "body")
		app := f.accept(f.app, http2Preface)
		if header == "x-other" {
			app.pass(client.peer, refusal)
			continue
		}
		laptop := f.accept(f.dev, http2Preface).startFrames("")
		laptop.expectData(1, "body")
		app.send(refusal)
		client.expectGoAway(1)
		laptop.sendHeaders(1, true, ":status", "200")
		client.expectStatus(1, "200")
	}
}

func TestHTTP2ResetIsMirrored(t *testing.T) {
	t.Run("application", func(t *testing.T) {
		c := startStream(t)
		_ = c.server.SetLinger(0)
		c.server.Close()
		c.client.expectReset()
	})
	t.Run("caller", func(t *testing.T) {
		c := startStream(t)
		_ = c.client.SetLinger(0)
		c.client.Close()
		c.server.expectReset()
	})
}

func TestMixedConnectionKeepsFields(t *testing.T) {
	c := startMixed(t)
	// The second field refers to an entry of the table that the application has not got.
	fields := []string{":scheme", "https", "x-dev-not", "1", ":path", "/sale/50%", "B", "2", "!a", "1", "cookie", "a", "B", "2", "cookie", "b"}
	c.client.sendHeaders(5, true, append(fields, "x-dev", "1")...)
	c.laptop.expectFields(5, append(fields, "x-dev", "1")...)
	c.client.sendHeaders(7, false, fields...)
	c.server.expectFields(7, fields...)
	c.client.sendHeaders(7, true, "trailer", "1")
	c.server.expectFields(7, "trailer", "1")
	for _, status := range []string{"103", "200"} {
		for id, from := range map[uint32]framePeer{5: c.laptop, 7: c.server} {
			from.sendHeaders(id, false, ":status", status, "!b", "1", "a", "")
			c.client.expectFields(id, ":status", status, "!b", "1", "a", "")
		}
	}
	_ = c.server.WritePushPromise(http2.PushPromiseParam{StreamID: 7, PromiseID: 2, BlockFragment: c.server.encode("a", ""), EndHeaders: true})
	c.client.check([]any{uint32(2), []string{"a", ""}}, []any{c.client.await(http2.FramePushPromise).(*http2.PushPromiseFrame).PromiseID, *c.client.fields})
	for id, from := range map[uint32]framePeer{5: c.laptop, 7: c.server} {
		_ = from.WriteRSTStream(id, http2.ErrCodeHTTP11Required)
		c.client.expectStreamReset(id, http2.ErrCodeHTTP11Required)
	}
	for id, to := range map[uint32]framePeer{3: c.laptop, 1: c.server} {
		_ = c.client.WriteRSTStream(id, http2.ErrCodeCancel)
		to.expectStreamReset(id, http2.ErrCodeCancel)
	}
}

func TestApplicationsDataWaitsForTheSharedWindow(t *testing.T) {
	c := startMixed(t)
	chunk := strings.Repeat("x", 16000)
	c.laptop.sendHeaders(3, false, ":status", "200")
	for range 4 {
		_ = c.laptop.WriteData(3, false, []byte(chunk))
		c.client.expectData(3, chunk)
	}
	const left = defaultWindow - 4*16000
	_ = c.server.WriteData(1, true, []byte(chunk))
	c.client.expectData(1, chunk[:left])
	_ = c.client.WriteWindowUpdate(0, 4*16000+7)
	c.client.expectData(1, chunk[left:])
	if got := c.server.await(http2.FrameWindowUpdate).(*http2.WindowUpdateFrame).Increment; got != 7 {
		t.Errorf("application was granted %d bytes, want the 7 that the developer has not used", got)
	}
}

func TestGoAwaySparesDivertedStreams(t *testing.T) {
	c := startMixed(t)
	_ = c.server.WriteGoAway(0, http2.ErrCodeNo, nil)
	c.server.Close()
	c.client.expectGoAway(3)
	c.client.expectStreamReset(1, http2.ErrCodeRefusedStream)
	c.client.expectGoAway(3)
	c.client.sync()
	c.laptop.sendHeaders(3, true, ":status", "200")
	c.client.expectStatus(3, "200")
	if _, err := io.Copy(io.Discard, c.client.peer); err != nil {
		t.Errorf("the connection ended with %v, want EOF", err)
	}
}

func TestDevelopersFailureCostsOnlyItsStream(t *testing.T) {
	for name, tt := range map[string]struct{ fail, expect func(framePeer) }{
		"close":     {func(p framePeer) { p.Close() }, func(p framePeer) { p.expectStatus(3, "502") }},
		"HTTP/1":    {func(p framePeer) { p.send(ok) }, func(p framePeer) { p.expectStatus(3, "502") }},
		"only data": {func(p framePeer) { _ = p.WriteData(3, true, nil) }, func(p framePeer) { p.expectStatus(3, "502") }},
		"GOAWAY": {
			func(p framePeer) { _ = p.WriteGoAway(0, http2.ErrCodeNo, nil) },
			func(p framePeer) { p.expectStreamReset(3, http2.ErrCodeRefusedStream) },
		},
		"cut": {
			func(p framePeer) {
				p.sendHeaders(1, true, ":status", "200") // not its stream
				p.sendHeaders(3, false, ":status", "200")
				_ = p.CloseWrite()
			},
			func(p framePeer) {
				p.expectStatus(3, "200")
				p.expectStreamReset(3, http2.ErrCodeInternal)
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := startMixed(t)
			tt.fail(c.laptop)
			tt.expect(c.client)
			c.server.sendHeaders(1, true, ":status", "204")
			c.client.expectStatus(1, "204")
		})
	}
}

func TestStalledApplicationDelaysNoDivertedStream(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.appStalled.Store(true)
	serveH2C(t, f.dev, echo)
	if got := post(t.Context(), f.call("").startHTTP2(), "X-Dev", strings.NewReader("body")); got != "200 body" {
		t.Errorf("got %q", got)
	}
}

func TestDivertedUploadsAreBounded(t *testing.T) {
	c := startStream(t, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30})
	c.client.sendHeaders(3, false, request("x-dev", "1")...)
	for range maxQueued/h2.DefaultFrameSize + 1 {
		_ = c.client.WriteData(3, false, make([]byte, h2.DefaultFrameSize))
	}
	c.client.expectStatus(3, "503")
	c.wantEvent(Overloaded)
	c.client.post(5, "x-other", "served")
	c.server.expectData(5, "served")
}

func TestShortMemoryCostsOthersNothing(t *testing.T) {
	c := startStream(t)
	c.memory.Store(int64(MemoryExhausted))
	c.client.post(3, "x-dev", "body")
	c.client.expectStatus(3, "503")
	c.client.post(5, "x-other", "served")
	c.server.expectData(5, "served")
}

func TestHTTP2ConnectionOutlastsInterceptOfPort(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.takesAll.Store(true)
	client := f.call("").startFrames(http2Preface)
	client.post(1, "x-other", "first")
	laptop := f.accept(f.dev, http2Preface).startFrames("")
	laptop.expectData(1, "first")
	laptop.Close()
	client.expectStatus(1, "502")
	client.await(http2.FrameData)

	f.takesAll.Store(false)
	serveH2C(t, f.app, echo)
	client.post(3, "x-other", "second")
	client.expectData(3, "second")
	client.expectGoAway(h2.MaxStream)
}

// It is not parallel, because it measures the process. That includes the caller and the application.
func TestIdleHTTP2ConnectionsAreSmall(t *testing.T) {
	const conns = 200
	f := newFixture(t)
	measure := func() int64 {
		objects := heap()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return objects + int64(m.StackInuse)
	}
	before := measure()
	for range conns {
		caller := f.call("").startFrames(http2Preface)
		caller.sendHeaders(1, true, request()...)
		app := f.accept(f.app, http2Preface).startFrames("")
		app.await(http2.FrameHeaders)
		app.sendHeaders(1, true, ":status", "200")
		caller.await(http2.FrameHeaders)
	}
	// 5,000 of them must fit in the 700 MiB at which a node with the chart's limit is overloaded.
	each := (measure() - before) / conns
	t.Logf("an idle connection holds %d KiB", each>>10)
	if each > 128<<10 {
		t.Error("want at most 128 KiB")
	}
}

// FuzzFrameReader checks that every byte is part of a frame or stays buffered, however the input is split.
func FuzzFrameReader(f *testing.F) {
	f.Add([]byte(oddFrames()))
	f.Fuzz(func(t *testing.T, input []byte) {
		src := iotest.OneByteReader(bytes.NewReader(input))
		r := newFrameReader(src)
		var got []byte
		for frame, err := r.next(); err == nil; frame, err = r.next() {
			got = append(got, frame.raw...)
		}
		rest, _ := io.ReadAll(src)
		if got = slices.Concat(got, r.buffered(), rest); !bytes.Equal(got, input) {
			t.Errorf("read %q, want %q", got, input)
		}
	})
}
