//go:build linux

package requests

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"
	"golang.org/x/net/http2"
)

// rawHeaders returns a HEADERS frame with the given block.
func rawHeaders(block string) string {
	p := newHTTP2Peer()
	return p.take(p.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true, BlockFragment: []byte(block)}))
}

// Each case makes a structure grow and then empties it, or hides its size in another way.
func TestEstimateCoversHeap(t *testing.T) {
	const (
		// These are parts of header blocks.
		defaultSize, largestSize, entry = "\x3f\xe1\x1f", "\x3f\xe1\xff\x03", "\x41\x01x"
		unindexed                       = "\x01\x01x"
	)
	long := strings.Repeat("a", 1000)
	query := func(tr *trace, i int) string { return fmt.Sprint("SELECT x", i, "_", tr.event.Conn, long) }
	for name, grow := range map[string]func(tr *trace){
		"idle":        func(tr *trace) { tr.request(get("/a")) },
		"redis":       func(tr *trace) { tr.request(resp("GET", "a")) },
		"long line":   func(tr *trace) { tr.request("GET /" + strings.Repeat(long, 50)); tr.request(" HTTP/1.1\r\n") },
		"large block": func(tr *trace) { tr.request(http2.ClientPreface + rawHeaders(strings.Repeat(unindexed, 20000))) },
		"second size update": func(tr *trace) {
			tr.request(http2.ClientPreface + rawHeaders(defaultSize+largestSize) + strings.Repeat(rawHeaders(strings.Repeat(entry, 500)), 4))
		},
		"late size update": func(tr *trace) {
			tr.request(http2.ClientPreface + rawHeaders(unindexed+largestSize) + strings.Repeat(rawHeaders(strings.Repeat(entry, 500)), 4))
		},
		"answered queries": func(tr *trace) {
			for i := range 250 {
				tr.request(pg(t, &pgproto3.Query{String: query(tr, i)}))
			}
			tr.response(strings.Repeat(pg(t, pgComplete, pgReady), 249))
		},
		"early response, mostly consumed": func(tr *trace) {
			tr.request(get("/a"))
			tr.response(reply("200"))
			tr.response("HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n" + strings.Repeat(long, 100) + reply("200"))
			tr.request(get("/a"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			const connections, noise = 12, 32 << 10
			grow(newTrace(t, Client)) // which loads what the package loads once
			tr := newTrace(t, Client)
			runtime.GC()
			before := heapSize()
			for range connections {
				tr.event.Conn++
				tr.offsets = [2]uint64{}
				grow(tr)
			}
			// The texts have a limit of their own.
			tr.rows, tr.event.Data, tr.tracker.texts, tr.tracker.input = nil, nil, nil, input{}
			runtime.GC() // empties the pools of other packages
			used, charged := heapSize()-before, tr.tracker.size
			t.Logf("%d bytes are used and %d charged", used, charged)
			if used > charged*5/4+noise {
				t.Errorf("each connection holds %d bytes, and is charged %d", used/connections, charged/connections)
			}
			runtime.KeepAlive(tr)
		})
	}
}

func TestHeldResponsesAreNotCopiedAgain(t *testing.T) {
	tr := newTrace(t, Client)
	client, server := newHTTP2Peer(), newHTTP2Peer()
	tr.request(http2.ClientPreface)
	tr.response(server.headers(1, false, ":status=200"))
	for range 100 {
		tr.response(server.take(server.WriteData(1, false, make([]byte, 1000))))
	}
	ping := client.take(client.WritePing(false, [8]byte{}))
	if n := testing.AllocsPerRun(10, func() { tr.request(ping) }); n > 1 {
		t.Errorf("an event takes %v allocations while responses are held", n)
	}
	tr.response(server.take(server.WriteData(1, true, nil)))
	tr.request(client.get(1, "/a"))
	tr.want("http2 GET /a -> ok 200")
}
