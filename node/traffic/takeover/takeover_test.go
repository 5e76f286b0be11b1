//go:build e2e

package takeover

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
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
	f.watcher, err = NewWatcher()
	if errors.Is(err, ebpf.ErrNotSupported) || errors.Is(err, errors.ErrUnsupported) {
		f.Skip(err)
	}
	f.must(err)
	f.Cleanup(f.watcher.Close)
	f.cookie, err = unix.GetsockoptUint64(int(f.socket), unix.SOL_SOCKET, unix.SO_COOKIE)
	f.must(err)
	f.must(f.watcher.Watch(f.socket, f.cookie))
}

// hold sends text and waits until it is reported as a request. It returns whether that is certain.
func (f *fixture) hold(text string) bool {
	f.Helper()
	_, err := io.WriteString(f.caller, text)
	f.must(err)
	if got, kind, err := f.watcher.Next(time.Now().Add(time.Minute)); got != f.cookie || kind != Request {
		f.Fatalf("Next() = %d, %d, %v; want a request on socket %d", got, kind, err, f.cookie)
	}
	_, certain := f.watcher.Held(f.socket, f.cookie)
	return certain
}

// release lets the held text pass.
func (f *fixture) release(text string) {
	f.Helper()
	f.must(f.watcher.Release(f.socket, f.cookie))
	f.expect(f.server, text)
}

// passUnheld sends text, which must not be reported as a request.
func (f *fixture) passUnheld(text string) {
	f.Helper()
	f.pass(f.caller, f.server, text)
	if _, kind, err := f.watcher.Next(time.Now()); !errors.Is(err, os.ErrDeadlineExceeded) {
		f.Fatalf("Next() after %q = %d, %v; want no report", text, kind, err)
	}
}

// newUsedFixture returns a watched connection that has carried one exchange before.
func newUsedFixture(t *testing.T) *fixture {
	f := newFixture(t, "127.0.0.1")
	f.pass(f.caller, f.server, request)
	f.pass(f.server, f.caller, response)
	f.watch()
	return f
}

func TestFirstRequestIsCertain(t *testing.T) {
	f := newFixture(t, "127.0.0.1")
	f.watch()
	if !f.hold("PROPFIND / HTTP/1.1\r\n\r\n") {
		t.Error("the first bytes of a connection are not certain to be a request")
	}
}

func TestRequestAfterExchange(t *testing.T) {
	for name, tc := range map[string]struct {
		first string
		want  bool
	}{
		"no body":  {request, true},
		"body":     {"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi", true},
		"chunks":   {"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", true},
		"upgrade":  {"GET / HTTP/1.1\r\nUpgrade: tcp\r\nConnection: upgrade\r\n\r\n", false},
		"not HTTP": {"GET /key\r\n", false},
		"two":      {request + request, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := newUsedFixture(t)
			if f.hold(tc.first) {
				t.Error("the first request after Watch is certain, although it may continue an earlier one")
			}
			f.release(tc.first)
			f.pass(f.server, f.caller, response)
			if got := f.hold(request); got != tc.want {
				t.Errorf("the next request is certain: %t, want %t", got, tc.want)
			}
		})
	}
}

// The server may speak in the middle of a body, with "100 Continue" or an early response.
func TestBodyIsNoRequest(t *testing.T) {
	f := newUsedFixture(t)
	head := fmt.Sprintf("POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n", 2*len(request))
	f.hold(head)
	f.release(head)
	f.pass(f.server, f.caller, "HTTP/1.1 100 Continue\r\n\r\n")
	f.passUnheld(request)
	f.pass(f.server, f.caller, response)
	f.passUnheld(request)
}

func TestRequestNeedsAnAnswerBeforeIt(t *testing.T) {
	f := newUsedFixture(t)
	f.passUnheld("head with an odd method")
	if f.watcher.IsAnswered(f.cookie) {
		t.Error("IsAnswered() = true before the response")
	}
	f.passUnheld(request)
	f.pass(f.server, f.caller, response)
	wait.Until(t, "the response is acknowledged", func() bool { return f.watcher.IsAnswered(f.cookie) })
	if f.hold(request) {
		t.Error("a request after unknown data is certain")
	}
}

func TestHeadInSeveralSegments(t *testing.T) {
	f := newUsedFixture(t)
	f.hold("GET / HTTP/1.1\r\n")
	_, err := io.WriteString(f.caller, "Cookie: "+strings.Repeat("c", 4000)+"\r\nX-Dev: me\r\n\r\n")
	f.must(err)
	wait.Until(t, "the whole head is known", func() bool {
		_, _, _ = f.watcher.Next(time.Now())
		req, _ := f.watcher.Held(f.socket, f.cookie)
		return req != nil && string(req.Get("x-dev")) == "me"
	})
}

func TestMove(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "::1"} {
		t.Run(host, func(t *testing.T) {
			f := newFixture(t, host)
			f.pass(f.caller, f.server, request)
			if _, err := f.socket.Move(f.listener); !errors.Is(err, ErrBusy) {
				t.Fatalf("Move() before the response = %v, want ErrBusy", err)
			}
			f.pass(f.server, f.caller, response)
			var moved net.Conn
			wait.For(t, time.Minute, "the response is acknowledged", func() (err error) {
				moved, err = f.socket.Move(f.listener)
				return err
			})
			defer moved.Close()
			if _, err := f.server.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
				t.Errorf("server read %v, want EOF", err)
			}
			f.pass(f.caller, moved, request)
			f.pass(moved, f.caller, response)
		})
	}
}

// A caller retransmits a held request at about the time of the move.
func TestSegmentsDuringMove(t *testing.T) {
	ns := netnstest.New(t).NS
	for _, host := range slices.Repeat([]string{"127.0.0.1", "::1"}, 50) {
		f := connect(t, ns, host)
		stop := f.sendProbes()
		moved, err := f.socket.Move(f.listener)
		stop()
		f.must(err)
		f.pass(f.caller, moved, request)
		f.pass(moved, f.caller, response)
		moved.Close()
	}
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

func TestHeldRequestIsReleased(t *testing.T) {
	f := newFixture(t, "127.0.0.1")
	f.watch()
	f.hold(request)
	f.expect(f.server, request)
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
