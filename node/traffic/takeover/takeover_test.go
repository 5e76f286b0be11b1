//go:build e2e

package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

const request, response = "GET / HTTP/1.1\r\n\r\n", "HTTP/1.1 204 No Content\r\n\r\n"

// A fixture is a connection to a dual-stack server.
type fixture struct {
	*testing.T
	caller, server net.Conn
	listener       net.Listener
	socket         Socket
	watcher        *Watcher
	cookie         uint64
	events         []Event
}

func newFixture(t *testing.T, host string) *fixture {
	t.Parallel()
	return connect(t, netnstest.New(t).NS, host)
}

func connect(t *testing.T, ns *netns.Handle, host string) *fixture {
	f := &fixture{T: t}
	ln, err := netns.Listen(t.Context(), ns, "tcp", "[::]:0")
	f.must(err)
	t.Cleanup(func() { ln.Close() })
	f.listener = ln
	f.caller, err = netns.Dial(t.Context(), ns, "tcp", net.JoinHostPort(host, fmt.Sprint(ln.Addr().(*net.TCPAddr).Port)), nil)
	f.must(err)
	server, err := ln.AcceptTCP()
	f.must(err)
	t.Cleanup(func() { _, _ = f.caller.Close(), server.Close() })
	raw, err := server.SyscallConn()
	f.must(err)
	f.must(raw.Control(func(fd uintptr) { f.server, f.socket = server, Socket(fd) }))
	return f
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) expect(c net.Conn, want string) {
	f.Helper()
	got := make([]byte, len(want))
	_ = c.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := io.ReadFull(c, got); err != nil || string(got) != want {
		f.Fatalf("read %q, %v; want %q", got, err, want)
	}
}

func (f *fixture) pass(from, to net.Conn, text string) {
	f.Helper()
	_, err := io.WriteString(from, text)
	f.must(err)
	f.expect(to, text)
}

func (f *fixture) watch() {
	f.Helper()
	var err error
	if f.watcher == nil {
		f.watcher, err = NewWatcher()
		if errors.Is(err, ebpf.ErrNotSupported) || errors.Is(err, errors.ErrUnsupported) {
			f.Skip(err)
		}
		f.must(err)
		f.Cleanup(f.watcher.Close)
	}
	f.cookie, err = unix.GetsockoptUint64(int(f.socket), unix.SOL_SOCKET, unix.SO_COOKIE)
	f.must(err)
	f.must(f.watcher.Watch(f.socket, f.cookie))
}

func (f *fixture) send(texts ...string) {
	f.Helper()
	for _, text := range texts {
		_, err := io.WriteString(f.caller, text)
		f.must(err)
	}
}

// drain handles the reports so far, and holds nothing.
func (f *fixture) drain() {
	f.must(f.watcher.Serve(f.Context(), time.Now(), func(e Event) { f.events = append(f.events, e) }))
}

// exchange has the server answer a request.
func (f *fixture) exchange(text string) {
	f.Helper()
	f.pass(f.caller, f.server, text)
	f.pass(f.server, f.caller, response)
	f.drain()
}

// offer sends texts under a lease that no slowness ends, and returns whether they are held.
func (f *fixture) offer(texts ...string) bool {
	f.Helper()
	before := f.watcher.lookup(f.cookie)
	f.watcher.renew(monotonic() + time.Hour)
	f.send(texts...)
	wait.Until(f, "the filter has seen the data", func() bool {
		now := f.watcher.lookup(f.cookie)
		return now.Start != before.Start || now.Next != before.Next
	})
	state := f.watcher.lookup(f.cookie)
	if state.Until != 0 {
		state.Until += time.Hour
		f.must(f.watcher.kernel.Watches.Put(f.cookie, state))
	}
	return state.Until != 0
}

// move moves the connection if its held request is movable, and returns nil otherwise.
func (f *fixture) move() (moved net.Conn) {
	f.Helper()
	f.must(f.watcher.Serve(f.Context(), time.Now(), func(e Event) {
		if e.Movable {
			var err error
			moved, err = f.watcher.Move(f.socket, f.listener)
			f.must(err)
			f.Cleanup(func() { moved.Close() })
			f.watcher.Forget(f.cookie)
		}
	}))
	return moved
}

// expectQueued is like expect, for data that must not have waited for a retransmission. Loopback
// delivers while it sends, so the data is there already.
func (f *fixture) expectQueued(c net.Conn, want string) {
	f.Helper()
	raw, err := c.(*net.TCPConn).SyscallConn()
	f.must(err)
	var st state
	f.must(raw.Control(func(fd uintptr) { st, err = Socket(fd).state() }))
	f.must(err)
	if st.unread < len(want) {
		f.Errorf("%d of %d bytes have arrived", st.unread, len(want))
	}
	f.expect(c, want)
}

// newUsedFixture returns a watched connection that has carried one exchange before.
func newUsedFixture(t *testing.T) *fixture {
	f := newFixture(t, "127.0.0.1")
	f.pass(f.caller, f.server, request)
	f.pass(f.server, f.caller, response)
	f.watch()
	return f
}

func post(size int) string {
	return fmt.Sprintf("POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n", size) + strings.Repeat("0123456", size)[:size]
}

func TestFirstRequestPassesAndIsReported(t *testing.T) {
	f := newUsedFixture(t)
	head := []string{"PROPFIND / HTTP/1.1\r\n", "Cookie: " + strings.Repeat("c", 4000) + "\r\nX-Dev: me\r\n\r\n"}
	if f.offer(head...) {
		t.Fatal("the first request is held")
	}
	f.expect(f.server, strings.Join(head, ""))
	f.drain()
	if len(f.events) != 1 || f.events[0].Head == nil || string(f.events[0].Head.Get("x-dev")) != "me" {
		t.Errorf("events = %+v, want the whole head", f.events)
	}
}

func TestRequestAfterExchange(t *testing.T) {
	for name, tc := range map[string]struct {
		first string
		want  bool
	}{
		"no body":    {request, true},
		"body":       {post(2), true},
		"chunks":     {"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", true},
		"upgrade":    {"GET / HTTP/1.1\r\nUpgrade: tcp\r\nConnection: upgrade\r\n\r\n", false},
		"not HTTP":   {"GET /key\r\n", false},
		"odd method": {"get / HTTP/1.1\r\n\r\n", false},
		"two":        {request + request, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := newUsedFixture(t)
			f.watcher.Hurry(f.cookie)
			f.exchange(tc.first)
			f.offer(request)
			moved := f.move()
			if (moved != nil) != tc.want {
				t.Fatalf("the next request is moved: %t, want %t", moved != nil, tc.want)
			}
			f.expect(cmp.Or(moved, f.server), request)
		})
	}
}

// The server may speak in the middle of a body, with "100 Continue" or an early response.
func TestBodyIsNoRequest(t *testing.T) {
	f := newUsedFixture(t)
	f.watcher.Hurry(f.cookie)
	f.pass(f.caller, f.server, fmt.Sprintf("POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n", 2*len(request)))
	for _, answer := range []string{"HTTP/1.1 100 Continue\r\n\r\n", response} {
		f.pass(f.server, f.caller, answer)
		f.drain()
		f.offer(request)
		if f.move() != nil {
			t.Fatalf("the body was moved after %q", answer)
		}
		f.expectQueued(f.server, request)
	}
	if len(f.events) != 1 {
		t.Errorf("events = %+v, want one request", f.events)
	}
}

func TestIsAnswered(t *testing.T) {
	f := newUsedFixture(t)
	f.pass(f.caller, f.server, "ping")
	if f.watcher.IsAnswered(f.cookie) {
		t.Error("IsAnswered() = true before the response")
	}
	f.pass(f.server, f.caller, "pong")
	wait.Until(t, "the response is acknowledged", func() bool { return f.watcher.IsAnswered(f.cookie) })
}

func TestMove(t *testing.T) {
	for name, writes := range map[string][]string{
		"small":  {request},
		"split":  {"POST / HTTP/1.1\r\n", "Content-Length: 2\r\n\r\n", "hi"},
		"pieces": {post(40_001)},
		"chunks": {"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n", "2\r\nhi\r\n", "0\r\n\r\n"},
		"expect": {"POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"},
	} {
		for _, host := range []string{"127.0.0.1", "::1"} {
			t.Run(name+" "+host, func(t *testing.T) {
				f := newArmedFixture(t, host)
				if !f.offer(writes...) {
					t.Fatal("the second request is not held")
				}
				moved := f.move()
				f.expectQueued(moved, strings.Join(writes, ""))
				if _, err := f.server.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
					t.Errorf("server read %v, want EOF", err)
				}
				f.pass(moved, f.caller, response)
				f.pass(f.caller, moved, request)
			})
		}
	}
}

func newArmedFixture(t *testing.T, host string) *fixture {
	f := newFixture(t, host)
	f.arm()
	return f
}

func (f *fixture) arm() {
	f.watch()
	f.watcher.Hurry(f.cookie)
	f.exchange(request)
}

func TestMoveKeepsHalfClose(t *testing.T) {
	f := newArmedFixture(t, "127.0.0.1")
	f.offer(request)
	f.must(f.caller.(*net.TCPConn).CloseWrite())
	moved := f.move()
	f.expectQueued(moved, request)
	if _, err := moved.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("read %v, want EOF", err)
	}
	f.pass(moved, f.caller, response)
}

func TestBodyBeyondWindow(t *testing.T) {
	f := newArmedFixture(t, "127.0.0.1")
	text := post(8 << 20)
	f.offer(text[:100])
	go func() { _, _ = io.WriteString(f.caller, text[100:]) }()
	f.expect(f.move(), text)
}

func TestUnmovedRequestIsResent(t *testing.T) {
	f := newArmedFixture(t, "127.0.0.1")
	if !f.offer(request) {
		t.Fatal("the second request is not held")
	}
	f.drain()
	f.expectQueued(f.server, request)
	if last := f.events[len(f.events)-1]; last.Head == nil || !last.Delayed {
		t.Errorf("last event = %+v, want a delayed request", last)
	}
}

func TestNothingIsHeldOutsideServe(t *testing.T) {
	f := newArmedFixture(t, "127.0.0.1")
	ctx, cancel := context.WithCancel(t.Context())
	f.pass(f.caller, f.server, request)
	f.must(f.watcher.Serve(ctx, time.Now().Add(time.Hour), func(Event) { cancel() }))
	f.pass(f.server, f.caller, response)
	f.send(request)
	f.expectQueued(f.server, request)
}

// After a long pause, the server's idle timer might fire during a hold.
func TestLongPause(t *testing.T) {
	for name, tc := range map[string]struct {
		pauses []time.Duration
		// wantHeld says whether the last request is held. No other may be.
		wantHeld bool
	}{
		"first":                 {[]time.Duration{10 * time.Second}, false},
		"longer than the last":  {[]time.Duration{10 * time.Second, 20 * time.Second}, false},
		"shorter than the last": {[]time.Duration{20 * time.Second, time.Second}, true},
		"ever longer":           {[]time.Duration{time.Second, 10 * time.Second, 20 * time.Second, 30 * time.Second}, true},
	} {
		t.Run(name, func(t *testing.T) {
			f := newUsedFixture(t)
			f.exchange(request)
			for i, pause := range tc.pauses {
				wait.Until(t, "the response is acknowledged", func() bool { return f.watcher.IsAnswered(f.cookie) })
				state := f.watcher.lookup(f.cookie)
				state.AckedAt -= pause
				f.must(f.watcher.kernel.Watches.Put(f.cookie, state))
				if held, want := f.offer(request), tc.wantHeld && i == len(tc.pauses)-1; held != want {
					t.Fatalf("request after %v is held: %t, want %t", pause, held, want)
				}
				f.drain()
				f.expect(f.server, request)
				f.pass(f.server, f.caller, response)
			}
		})
	}
}

// A caller may be sending all through the move, to the old socket, the listener and the new socket.
func TestSegmentsDuringMove(t *testing.T) {
	ns := netnstest.New(t).NS
	for _, host := range slices.Repeat([]string{"127.0.0.1", "::1"}, 15) {
		f := connect(t, ns, host)
		f.arm()
		f.offer(request)
		stop := f.sendProbes()
		moved := f.move()
		stop()
		f.expectQueued(moved, request)
		f.pass(moved, f.caller, response)
	}
}

// Between the old socket and the new one, the listener gets the caller's data.
func TestListenerCapturesData(t *testing.T) {
	f := newUsedFixture(t)
	f.pass(f.caller, f.server, "first")
	f.watcher.lease.Moving = f.watcher.lookup(f.cookie).Ack
	f.watcher.renew(0)
	f.must(f.watcher.attachToListener(f.listener))
	f.must(f.socket.set(unix.TCP_REPAIR, unix.TCP_REPAIR_ON))
	f.must(f.socket.disconnect())
	f.send("second")
	wait.Until(t, "the data is captured", func() bool { return f.watcher.reader.AvailableBytes() > 0 })
	f.must(f.watcher.reader.ReadInto(&f.watcher.record))
	if got := string(f.watcher.record.RawSample); !strings.HasSuffix(got, "second") {
		t.Errorf("record = %q, want the data", got)
	}
	f.send("this fails after a reset")
}

// sendProbes makes the caller send empty segments without a pause.
func (f *fixture) sendProbes() (stop func()) {
	raw, err := f.caller.(*net.TCPConn).SyscallConn()
	f.must(err)
	var stopped atomic.Bool
	var prober sync.WaitGroup
	started := make(chan struct{})
	prober.Go(func() {
		close(started)
		for !stopped.Load() {
			// Leaving repair mode sends a window probe.
			_ = raw.Control(func(fd uintptr) { _ = Socket(fd).set(unix.TCP_REPAIR, unix.TCP_REPAIR_OFF) })
		}
	})
	<-started
	return func() {
		stopped.Store(true)
		prober.Wait()
	}
}

func TestHoldEndsWithoutTheNode(t *testing.T) {
	f := newArmedFixture(t, "127.0.0.1")
	f.watcher.renew(monotonic() + time.Hour)
	f.pass(f.caller, f.server, request)
	if f.watcher.lookup(f.cookie).Until == 0 {
		t.Error("the request was not held")
	}
}

func TestCloseIdle(t *testing.T) {
	f := newFixture(t, "127.0.0.1")
	f.pass(f.caller, f.server, "ping")
	if err := f.socket.CloseIdle(); !errors.Is(err, ErrBusy) {
		t.Fatalf("CloseIdle() before the response = %v, want ErrBusy", err)
	}
	f.pass(f.server, f.caller, "pong")
	wait.For(t, time.Minute, "the connection is idle", f.socket.CloseIdle)
	if _, err := f.caller.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("caller read %v, want EOF", err)
	}
}
