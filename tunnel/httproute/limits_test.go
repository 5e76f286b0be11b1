package httproute

import (
	"runtime"
	"strings"
	"testing"
	"time"

	"trivet/internal/http/http1"
	"trivet/test/kit/wait"
)

func (f *fixture) used() int64 {
	used, _ := f.pool.Usage()
	return used.Bytes
}

func heap() int64 {
	runtime.GC()
	runtime.GC() // empties the pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

func TestApplicationTimesOutSlowHead(t *testing.T) {
	const line = "GET / HTTP/1.1\r\n"
	t.Run("first request", func(t *testing.T) {
		t.Parallel()
		f := newFixture(t)
		caller := f.call(line)
		f.accept(f.app, line).Close()
		caller.expectEOF()
		f.wantEvent(PassedSlow)
	})
	t.Run("after a diverted request", func(t *testing.T) {
		t.Parallel()
		f := newFixture(t)
		caller := f.call(marked)
		f.accept(f.dev, marked).pass(caller, devOK)
		caller.send(line)
		f.accept(f.app, line).Close()
		caller.expectEOF()
	})
	t.Run("completed", func(t *testing.T) {
		f, caller, app := start(t)
		caller.pass(app, line)
		caller.pass(app, "Content-Length: 1\r\n\r\nx")
		app.pass(caller, ok)
		caller.send(marked) // the next request is routed again
		f.accept(f.dev, marked).pass(caller, devOK)
	})
}

func TestStallsThatTheApplicationCannotSee(t *testing.T) {
	t.Parallel()
	f := newLimitedFixture(t, 1<<30, 500*time.Millisecond)
	watched := f.call(get)
	app := f.accept(f.app, get)
	app.pass(watched, ok)
	waiting := f.call(marked)
	breakpoint := f.accept(f.dev, marked)

	idle := f.call(marked)
	f.accept(f.dev, marked).pass(idle, devOK)
	const upload = "PUT / HTTP/1.1\r\nX-Dev: me\r\nContent-Length: 2\r\n\r\nx"
	uploading := f.call(upload)
	f.accept(f.dev, upload)
	halfClosed := f.call("\x00")
	server := f.accept(f.app, "\x00")
	_ = server.CloseWrite()

	idle.expectEOF()
	uploading.expectReset()
	halfClosed.expectEOF()
	server.expectReset()
	watched.pass(app, get)
	breakpoint.pass(waiting, devOK)
}

func TestHeadWithoutMemoryGoesToApplication(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 20<<10)
	f := newLimitedFixture(t, 1, 0)
	for _, request := range []string{"GET / HTTP/1.1\r\nX-Dev: " + long + "\r\n\r\n", "GET /" + long + " HTTP/1.1\r\n\r\n"} {
		caller := f.call(request)
		f.accept(f.app, request).pass(caller, "HTTP/1.1 200 OK\r\nContent-Length: 20480\r\n\r\n"+long)
	}
	f.wantEvent(PassedLong)
}

// It is not parallel, because it measures the heap.
func TestIdleConnectionKeepsNoPeakMemory(t *testing.T) {
	const conns = 50
	f, before := newFixture(t), heap()
	fields := strings.Repeat("a:\r\n", 4090) + "\r\n"
	request := "GET / HTTP/1.1\r\n" + fields
	for range conns {
		caller := f.call(request)
		f.accept(f.app, request).pass(caller, "HTTP/1.1 204\r\n"+fields)
	}
	wait.Until(t, "the buffers are returned", func() bool { return f.used() == 0 })
	if each := (heap() - before) / conns; each > 24<<10 {
		t.Errorf("an idle connection holds %d KiB", each>>10)
	} else {
		t.Logf("an idle connection holds %d KiB", each>>10)
	}
}

func TestUpgradedConnectionPaysForItsBuffer(t *testing.T) {
	f, request := newFixture(t), "GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
	caller := f.call(request)
	app := f.accept(f.app, request)
	app.pass(caller, "HTTP/1.1 101\r\nUpgrade: websocket\r\nA: "+strings.Repeat("a", 8<<10)+"\r\n\r\n")
	caller.pass(app, "ping")
	app.pass(caller, "pong")
	if used := f.used(); used < http1.MaxHead {
		t.Errorf("the connection pays for %d bytes, want the buffer of %d", used, http1.MaxHead)
	}
}
