package httproute

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/test/kit/wait"
)

// awaitClose discards the input of p until the router ends the connection.
func (p peer) awaitClose() {
	p.t.Helper()
	if _, err := io.Copy(io.Discard, p); errors.Is(err, os.ErrDeadlineExceeded) {
		p.t.Fatal("the connection is still open")
	}
}

// bomb returns a field block that starts with the given pairs, and then repeats a field of
// 4 kB at one byte each.
func bomb(name string, times int, pairs ...string) []byte {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for pair := range slices.Chunk(pairs, 2) {
		_ = encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1], Sensitive: true})
	}
	field := hpack.HeaderField{Name: name, Value: strings.Repeat("x", 4000)}
	if name != "cookie" { // package net/http copies cookies and names, but shares other values
		field = hpack.HeaderField{Name: name + field.Value}
	}
	for range times {
		_ = encoder.WriteField(field)
	}
	return block.Bytes()
}

func request(pairs ...string) []string {
	return append([]string{":method", "POST", ":scheme", "http", ":path", "/"}, pairs...)
}

func (p framePeer) sendBlock(stream uint32, end bool, block []byte) {
	_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block, EndStream: end, EndHeaders: true})
}

// sync waits until the router has processed all frames so far.
func (p framePeer) sync() {
	p.t.Helper()
	_ = p.WritePing(false, [8]byte{})
	p.await(http2.FramePing)
}

func TestUploadsUseSmallFrames(t *testing.T) {
	t.Parallel()
	var settings bytes.Buffer
	_ = http2.NewFramer(&settings, nil).WriteSettings(http2.Setting{ID: http2.SettingMaxFrameSize, Val: 1 << 20})
	frame, err := http2.NewFramer(nil, newFrameReader(&settings)).ReadFrame()
	if err != nil {
		t.Fatal(err)
	}
	if size, _ := frame.(*http2.SettingsFrame).Value(http2.SettingMaxFrameSize); size != maxFrameSize {
		t.Errorf("package net/http sees a frame size of %d", size)
	}
}

func TestPaddedHeadWithPriority(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.app, echo)
	caller := f.call("").startFrames(http2Preface)
	_ = caller.WriteHeaders(http2.HeadersFrameParam{
		StreamID: 1, BlockFragment: bomb("cookie", 2, request()...), EndHeaders: true, PadLength: 7, Priority: http2.PriorityParam{Weight: 9},
	})
	_ = caller.WriteData(1, true, []byte("body"))
	caller.expectData(1, "body")
}

func TestEndedUpstreamsAreNotKept(t *testing.T) {
	const upstreams = 20
	f := newFixture(t)
	caller := f.call("").startFrames(http2Preface)
	var apps []peer
	for i := range uint32(upstreams + 1) {
		caller.sendHeaders(1+2*i, true, request()...)
		conn := f.accept(f.app, http2Preface)
		app := framePeer{http2.NewFramer(conn, conn), t}
		_ = app.WriteSettings(http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 1})
		app.await(http2.FrameHeaders)
		app.sync()
		apps = append(apps, conn)
	}
	before := heap()
	// The first keeps the caller's connection open. The others end in the middle of a long name.
	for _, conn := range apps[1:] {
		app := http2.NewFramer(conn, conn)
		_ = app.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0, 0x7f, 0xff, 0xff, 0x1f}})
		for range 30 {
			_ = app.WriteContinuation(1, false, make([]byte, maxFrameSize))
		}
		_ = conn.CloseWrite()
		conn.awaitClose()
	}
	wait.For(t, wait.Timeout, "the memory is free", func() error {
		if each := (heap() - before) / upstreams; each > 256<<10 {
			return fmt.Errorf("each connection has left %d KiB", each>>10)
		}
		return nil
	})
}

func TestTrailersAreLimited(t *testing.T) {
	var names, fields []string
	for i := range maxTrailers + 1 {
		names, fields = append(names, fmt.Sprint("t", i)), append(fields, fmt.Sprint("t", i), "")
	}
	t.Run("declared", func(t *testing.T) {
		_, client, server := startStream(t)
		server.sendHeaders(1, true, ":status", "200", "trailer", strings.Join(names, ","))
		client.expectReset(1, http2.ErrCodeInternal)
	})
	t.Run("sent", func(t *testing.T) {
		_, client, server := startStream(t)
		server.sendHeaders(1, false, ":status", "200")
		server.sendHeaders(1, true, fields...)
		client.expectReset(1, http2.ErrCodeInternal)
	})
}

func TestLowMemoryMovesCallersWithoutLoss(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.dev, echo)
	f.memory.Store(int64(MemoryLow))
	caller := f.call("").startFrames(http2Preface)
	caller.post(1, "x-dev", "served")
	for served, asked := false, false; !served || !asked; {
		switch frame, err := caller.ReadFrame(); frame := frame.(type) {
		case nil:
			t.Fatalf("served: %t, asked to reconnect: %t, %v", served, asked, err)
		case *http2.DataFrame:
			served = served || string(frame.Data()) == "served"
		case *http2.GoAwayFrame:
			asked = frame.LastStreamID > 1
		}
	}
}

// It is not parallel, because it measures the heap.
func TestExhaustedMemoryTurnsNewStreamsAway(t *testing.T) {
	const heads = 200
	f := newFixture(t)
	caller := f.call("").startFrames(http2Preface)
	caller.sendHeaders(1, true, request()...)
	app := f.accept(f.app, http2Preface).startFrames("")
	app.await(http2.FrameHeaders)

	f.memory.Store(int64(MemoryExhausted))
	before := heap()
	// Each head stands for a megabyte, and after the first it takes 265 bytes.
	caller.sendBlock(3, true, bomb("cookie", 250, request()...))
	for i := range uint32(heads) {
		caller.sendBlock(5+2*i, true, append([]byte("\x83\x86\x84"), bytes.Repeat([]byte{0xbe}, 250)...))
	}
	// The caller learns which streams it may send again. A few race with the refusal.
	for caller.await(http2.FrameGoAway).(*http2.GoAwayFrame).LastStreamID > heads {
	}
	caller.sync()
	if held := heap() - before; held > heads/2<<20 {
		t.Errorf("the refused streams hold %d MiB", held>>20)
	}
	app.sendHeaders(1, false, ":status", "200")
	_ = app.WriteData(1, true, []byte("accepted before"))
	caller.expectData(1, "accepted before")
}

func TestUploadsWaitForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var level atomic.Int64
		f := new(fixture)
		opts := Options{Memory: func() MemoryLevel { return MemoryLevel(level.Load()) }}
		gate := &frameGate{conn: &http2Conn{serveState: &serveState{router: f, opts: opts}, ctx: t.Context()}, lastStream: 1}
		level.Store(int64(MemoryExhausted))
		if _, err := gate.beforeFrame(frameReset, 1); err != nil {
			t.Errorf("a frame that frees memory: %v", err)
		}
		if _, err := gate.beforeFrame(frameData, 1); !errors.Is(err, errNoMemory) {
			t.Errorf("while memory stays exhausted: %v", err)
		}
		time.AfterFunc(memoryTimeout/2, func() { level.Store(int64(MemoryLow)) })
		if _, err := gate.beforeFrame(frameData, 1); err != nil {
			t.Errorf("when memory is freed: %v", err)
		}
	})
}

func TestCallerThatIgnoresTheNoticeIsRefused(t *testing.T) {
	t.Parallel()
	gate := &frameGate{conn: &http2Conn{serveState: new(serveState)}}
	gate.conn.refusing.Store(true)
	if insert, _ := gate.beforeFrame(frameHeaders, 1); insert != shutdownNotice {
		t.Errorf("net/http gets %q before the stream, want a GOAWAY frame", insert)
	}
}

func TestEndlessHeadEndsItsConnection(t *testing.T) {
	t.Parallel()
	conn := newFixture(t).call("")
	caller := conn.startFrames(http2Preface)
	_ = caller.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: bomb("cookie", 1, request()...)})
	for range 100 {
		_ = caller.WriteContinuation(1, false, bytes.Repeat([]byte{0xbe}, 250))
	}
	conn.awaitClose()
}

func TestManyMatchingStreamsOnOneConnection(t *testing.T) {
	t.Parallel()
	const streams = 2000
	f := newFixture(t)
	var arrived atomic.Int64
	serveH2C(t, f.dev, func(_ http.ResponseWriter, r *http.Request) {
		arrived.Add(1)
		<-r.Context().Done()
	})
	conn := f.call("")
	caller := conn.startFrames(http2Preface)
	go func() { _, _ = io.Copy(io.Discard, conn) }()
	for i := range uint32(streams) {
		caller.sendHeaders(1+2*i, true, request("x-dev", "1")...)
	}
	wait.Until(t, "all streams arrive", func() bool { return arrived.Load() == streams })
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

func TestApplicationClosesUnusedHTTP2Connection(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	s := &http.Server{Protocols: onlyH2C(), IdleTimeout: time.Millisecond}
	go func() { _ = s.Serve(f.app) }()
	defer s.Close()
	conn := f.call("")
	_ = conn.startFrames(http2Preface).WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: bomb("cookie", 250)})
	conn.awaitClose()
}

func TestRapidResetEndsWithApplicationsConnection(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	go func() { // an application that has noticed the attack
		for conn, err := f.app.Accept(); err == nil; conn, err = f.app.Accept() {
			conn.Close()
		}
	}()
	conn := f.call("")
	hostile := conn.startFrames(http2Preface)
	go func() { _, _ = io.Copy(io.Discard, conn) }()
	for id := uint32(1); ; id += 2 {
		hostile.sendHeaders(id, true, ":method", "GET", ":scheme", "http", ":path", "/")
		if id%64 == 1 {
			<-time.After(10 * time.Millisecond) // stays below the limits of package net/http
		}
		if err := hostile.WriteRSTStream(id, http2.ErrCodeCancel); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatal("the flood was never ended")
		} else if err != nil {
			return
		}
	}
}

func TestInputWaitsForUnreadOutput(t *testing.T) {
	t.Parallel()
	near, far := net.Pipe()
	defer far.Close()
	out := newBatchConn(near)
	_, _ = out.Write(make([]byte, maxBatch))
	pings := strings.NewReader(strings.Repeat("\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678", maxUnanswered))
	in := &pacedInput{src: pings, out: out}
	_, _ = io.ReadFull(in, make([]byte, maxUnanswered+1))
	go out.nextBatch()
	_, _ = in.Read(make([]byte, 1))
	if out.isFull() {
		t.Error("more input was read although no output was")
	}
}
