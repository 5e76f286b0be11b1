package httproute

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/net/http2"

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

func TestStalledApplicationDelaysNoDivertedRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.appStalled.Store(true)
	caller := f.call("")
	wait.Until(t, "the router consults the application about the silent caller", func() bool { return f.stalledDials.Load() > 0 })
	caller.send(marked)
	f.accept(f.dev, marked).pass(caller, devOK)
}

func TestShedCallersAreAskedToReconnect(t *testing.T) {
	c := startStream(t)
	f, client, server := c.fixture, c.client, c.server
	f.shed.Store(true)
	client.post(3, "x-other", "still served")
	server.expectData(3, "still served")
	for _, id := range []uint32{1, 3} {
		server.sendHeaders(id, true, ":status", "200")
		client.expectStatus(id, "200")
	}
	client.await(http2.FrameGoAway)

	caller := f.call(get)
	f.accept(f.app, get).send("HTTP/1.1 204 No Content\r\n\r\n")
	caller.expect("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
	caller.expectEOF()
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
