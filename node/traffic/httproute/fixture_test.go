package httproute

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/internal/http/http1"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const testTimeout = 30 * time.Second

// A fixture routes requests with an X-Dev header to dev and all others to app.
type fixture struct {
	t               testing.TB
	front, app, dev *net.TCPListener
	events          sync.Map
	memory          atomic.Int64 // a MemoryLevel
	// shed is the result of Options.Shed. While appStalled is set, dials of app wait.
	shed, appStalled atomic.Bool
	// takesAll makes dev the default destination.
	takesAll        atomic.Bool
	stalledDials    atomic.Int64
	drain, lastCall chan struct{}
	// beforeRoute, if set, can delay a request.
	beforeRoute     atomic.Pointer[func()]
	closeIdle, stop context.CancelFunc
	idleTimeout     IdleTimeout
	// afterDial, if set, can replace a connection to a destination.
	afterDial atomic.Pointer[func(net.Conn) net.Conn]
}

func newFixture(t testing.TB) *fixture {
	f := &fixture{t: t, front: listen(t), app: listen(t), dev: listen(t), drain: make(chan struct{}), lastCall: make(chan struct{})}
	ctx, stop := context.WithCancel(context.Background())
	idle, closeIdle := context.WithCancel(context.Background())
	f.stop, f.closeIdle = stop, closeIdle
	var wg sync.WaitGroup
	wg.Go(func() {
		for conn, err := f.front.Accept(); err == nil; conn, err = f.front.Accept() {
			wg.Go(func() {
				Serve(ctx, conn, f, Options{
					Memory: func() MemoryLevel { return MemoryLevel(f.memory.Load()) },
					Shed:   f.shed.Load, Drain: f.drain, LastCall: f.lastCall, CloseIdle: idle, IdleTimeout: &f.idleTimeout,
				})
			})
		}
	})
	t.Cleanup(func() {
		f.front.Close()
		stop()
		wg.Wait()
	})
	return f
}

func listen(t testing.TB) *net.TCPListener {
	ln, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ln.Close() })
	return ln
}

func (f *fixture) Route(req *http1.Request) Decision {
	if delay := f.beforeRoute.Load(); delay != nil {
		(*delay)()
	}
	if req.Get("x-dev") != nil {
		return Decision{To: f.dev, Diverted: true, Private: req.Get("x-private") != nil}
	}
	return Decision{To: f.Default()}
}

func (f *fixture) Default() Destination {
	if f.takesAll.Load() {
		return f.dev
	}
	return f.app
}

func (f *fixture) IsApplication(to Destination) bool { return to == f.app }
func (f *fixture) Observe(e Event)                   { f.events.Store(e, true) }

func (f *fixture) Dial(ctx context.Context, to Destination) (net.Conn, error) {
	ln := to.(*net.TCPListener)
	if ln == f.app && f.appStalled.Load() {
		f.stalledDials.Add(1)
		<-ctx.Done()
	}
	if err := ln.SetDeadline(time.Now().Add(2 * testTimeout)); err != nil {
		return nil, err // closed, and another test may have its port
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", ln.Addr().String())
	if replace := f.afterDial.Load(); replace != nil && err == nil {
		conn = (*replace)(conn)
	}
	return conn, err
}

func (f *fixture) wantEvent(e Event) {
	f.t.Helper()
	if _, ok := f.events.Load(e); !ok {
		f.t.Errorf("event %s was not reported", e)
	}
}

// A peer is a scripted end of a connection.
type peer struct {
	*net.TCPConn
	t testing.TB
}

func (f *fixture) newPeer(conn *net.TCPConn, err error) peer {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(testTimeout))
	return peer{conn, f.t}
}

func (f *fixture) call(text string) peer {
	p := f.newPeer(net.DialTCP("tcp", nil, f.front.Addr().(*net.TCPAddr)))
	p.send(text)
	return p
}

// accept returns the next connection, which must start with want. It skips the empty
// connection that a slow caller may cause.
func (f *fixture) accept(ln *net.TCPListener, want string) peer {
	f.t.Helper()
	_ = ln.SetDeadline(time.Now().Add(testTimeout))
	for {
		p, got := f.newPeer(ln.AcceptTCP()), make([]byte, len(want))
		n, err := io.ReadFull(p, got)
		if string(got) == want {
			return p
		} else if !errors.Is(err, io.EOF) {
			f.t.Fatalf("server got %q, %v; want %q", got[:n], err, want)
		}
	}
}

func (p peer) send(text string) {
	p.t.Helper()
	if _, err := io.WriteString(p, text); err != nil {
		p.t.Fatal(err)
	}
}

func (p peer) expect(want string) {
	p.t.Helper()
	got := make([]byte, len(want))
	n, err := io.ReadFull(p, got)
	if string(got) != want {
		p.t.Fatalf("got %.300q, %v; want %.300q", got[:n], err, want)
	}
}

// pass sends text and expects it at the other peer.
func (p peer) pass(to peer, text string) {
	p.t.Helper()
	p.send(text)
	to.expect(text)
}

func (p peer) expectEOF()   { p.t.Helper(); p.expectEnd(io.EOF) }
func (p peer) expectReset() { p.t.Helper(); p.expectEnd(syscall.ECONNRESET) }

func (p peer) expectEnd(want error) {
	p.t.Helper()
	b := make([]byte, 100)
	if n, err := p.Read(b); !errors.Is(err, want) {
		p.t.Fatalf("Read() = %q, %v; want %v", b[:n], err, want)
	}
}
