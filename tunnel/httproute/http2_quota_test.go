package httproute

import (
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"trivet/test/kit/wait"
)

// startUnreading returns an HTTP/2 caller that grants no window to responses.
func (f *fixture) startUnreading() (peer, framePeer) {
	conn := f.call("")
	frames := conn.startFrames(http2Preface)
	_ = frames.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize})
	return conn, frames
}

// awaitClose discards the input of p until the router ends the connection.
func (p peer) awaitClose() {
	p.t.Helper()
	if _, err := io.Copy(io.Discard, p); errors.Is(err, os.ErrDeadlineExceeded) {
		p.t.Fatal("the connection is still open")
	}
}

// It is not parallel, because the limit must be reached within noticeGrace.
func TestStreamsShareALimit(t *testing.T) {
	const memory = 8 << 20
	f := newLimitedFixture(t, memory, 0)
	serveH2C(t, f.app, echo)
	innocent := f.call("").startHTTP2()
	check := func() {
		if got := post(t.Context(), innocent, "X-Other", strings.NewReader("probe")); got != "200 probe" {
			t.Fatalf("request on another connection: %s", got)
		}
	}
	check()
	conn, hostile := f.startUnreading()
	for id := uint32(1); id < 250; id += 2 {
		hostile.post(id, "x-other", "a response that is never read")
	}
	for hostile.await(http2.FrameRSTStream).(*http2.RSTStreamFrame).ErrCode != http2.ErrCodeRefusedStream {
	}
	f.wantEvent(Overloaded)
	if used := f.used(); used > memory/2 {
		t.Errorf("one connection holds %d of %d bytes", used, memory)
	}
	check()
	conn.Close()
	wait.Until(t, "the streams are released", func() bool { return f.used() <= 2*connMemory })
}

func TestHTTP2WithoutMemoryGoesToApplication(t *testing.T) {
	t.Parallel()
	f := newLimitedFixture(t, connMemory, 0)
	serveH2C(t, f.app, echo)
	if got := post(t.Context(), f.call("").startHTTP2(), "X-Dev", strings.NewReader("app")); got != "200 app" {
		t.Errorf("got %s", got)
	}
	f.wantEvent(PassedLimit)
}

func TestApplicationClosesUnusedHTTP2Connection(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	s := &http.Server{Protocols: onlyH2C(), IdleTimeout: time.Millisecond}
	go func() { _ = s.Serve(f.app) }()
	defer s.Close()
	conn := f.call("")
	_ = conn.startFrames(http2Preface).WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: bomb("cookie", 250)})
	wait.Until(t, "the unfinished head is charged", func() bool { return f.used() > 3*maxHeaderBytes || f.used() == 0 })
	conn.awaitClose()
}

func TestUnreadHTTP2ResponseTimesOut(t *testing.T) {
	t.Parallel()
	f := newLimitedFixture(t, 1<<30, time.Second)
	serveH2C(t, f.app, echo)
	conn, hostile := f.startUnreading()
	hostile.post(1, "x-other", "a response that is never read")
	conn.awaitClose()
	f.wantEvent(Stalled)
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
	c := &http2Conn{session: new(session), wire: &serverConn{batchConn: newBatchConn(near)}}
	_, _ = c.wire.batchConn.Write(make([]byte, maxBatch))
	pings := strings.NewReader(strings.Repeat("\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678", maxUnanswered))
	meter := &pacedInput{src: pings, conn: c}
	_, _ = io.ReadFull(meter, make([]byte, maxUnanswered+1))
	go c.wire.nextBatch()
	_, _ = meter.Read(make([]byte, 1))
	if c.wire.isFull() {
		t.Error("more input was read although no output was")
	}
}
