package httproute

import (
	"fmt"
	"io"
	"runtime"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/wait"
)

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
	f := newStallFixture(t, 500*time.Millisecond)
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
	wait.For(t, wait.Timeout, "the buffers are returned", func() error {
		if each := (heap() - before) / conns; each > 24<<10 {
			return fmt.Errorf("an idle connection holds %d KiB", each>>10)
		}
		return nil
	})
}

// It is not parallel, because it measures the heap.
func TestAlmostDrainedCopyKeepsNoPeakMemory(t *testing.T) {
	const size = 8 << 20
	before, q := heap(), &queue{tap: new(Tap)}
	q.changed.L = &q.mu
	q.push(make([]byte, size))
	if _, err := io.CopyN(io.Discard, q, size-1); err != nil {
		t.Fatal(err)
	}
	if kept := heap() - before; kept > size/4 {
		t.Errorf("one queued byte keeps %d KiB", kept>>10)
	}
	_ = q.Close()
}
