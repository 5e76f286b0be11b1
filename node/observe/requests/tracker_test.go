//go:build linux

package requests

import (
	"fmt"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"
	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/net/http2"
)

const clientHello, serverHello = "\x16\x03\x01\x00\x04\x01\x00\x00\x00", "\x16\x03\x03\x00\x04\x02\x00\x00\x00"

func TestConnect(t *testing.T) {
	tr := newTrace(t, Client)
	tr.add(ConnectStarted)
	tr.event.Errno = syscall.ECONNREFUSED
	tr.add(ConnectFailed)
	tr.add(Close)
	tr.want("tcp connect -> error ECONNREFUSED")

	tr.add(ConnectStarted)
	tr.wait(time.Minute)
	tr.wantWaiting("1 tcp connect")
	tr.event.Errno = syscall.ETIMEDOUT
	tr.add(ConnectFailed)
	tr.want("tcp connect -> error ETIMEDOUT")

	tr.add(ConnectStarted)
	tr.wait(3 * time.Second)
	tr.add(ConnectSucceeded)
	tr.wantWaiting()
	tr.want("tcp connect -> ok")

	tr.add(ConnectStarted)
	tr.add(Close)
	tr.want("tcp connect -> unanswered")

	tr.add(ConnectStarted)
	tr.add(ConnectSucceeded)
	tr.wait(time.Minute)
	tr.want()
	tr.request(clientHello)
	tr.wait(time.Minute)
	tr.wantWaiting("1 tls handshake")
	tr.end()
	tr.want("tls handshake -> unanswered")
}

func TestUndecodable(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		for range 3 {
			tr.request(clientHello)
			tr.response(serverHello)
			tr.request(finishedAndData)
			if tr.advice != CaptureNothing {
				t.Errorf("the advice is %d, want CaptureNothing", tr.advice)
			}
			tr.offsets[toClient] += 1000
			tr.move(toClient, "", 100)
			tr.add(Close)
		}
		tr.wait(unreadInterval)
		if r := tr.want("tls -> unknown")[0]; r.Weight != 3 || r.RequestBytes != 172 || r.ResponseBytes != 1109 {
			t.Errorf("got %d turns of %d and %d bytes, want 3 of 172 and 1109", r.Weight, r.RequestBytes, r.ResponseBytes)
		}

		for range maxOpaqueTurns {
			tr.request("EHLO there\r\n")
			tr.response("250 OK\r\n")
		}
		if tr.advice != CaptureNothing {
			t.Errorf("the advice is %d, want CaptureNothing", tr.advice)
		}
		tr.end()
		if r := tr.want("unknown -> unknown")[0]; r.Weight != maxOpaqueTurns || r.Latency != time.Millisecond {
			t.Errorf("got %d turns of %v, want %d of 1ms", r.Weight, r.Latency, maxOpaqueTurns)
		}
	})
}

func TestCiphertextOfDecodedConnection(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.request(clientHello)
		tr.response(serverHello)
		tr.event.TLS, tr.offsets = true, [2]uint64{}
		tr.request(get("/a"))
		tr.response(reply("200"))
		tr.event.TLS = false
		tr.end()
		tr.want("http GET /a -> ok 200")
	})
}

// dns adds a query on a socket, or a response if a code is given.
func (tr *trace) dns(socket uint64, id uint16, name string, code ...dnsmessage.RCode) {
	m := dnsmessage.Message{
		Header:    dnsmessage.Header{ID: id, Response: len(code) > 0},
		Questions: []dnsmessage.Question{{Name: dnsmessage.MustNewName(name + "."), Type: dnsmessage.TypeAAAA, Class: dnsmessage.ClassINET}},
	}
	if m.Response {
		m.RCode = code[0]
	}
	data, err := m.Pack()
	if err != nil {
		tr.t.Fatal(err)
	}
	e := &tr.event
	e.Conn, e.Sent, e.Data, e.Size = socket, m.Response == (e.Side == Server), data, len(data)
	tr.add(Datagram)
}

func TestDNS(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		tr.dns(1, 1, "Db.Shop")
		tr.dns(2, 2, "db.shop")
		tr.dns(3, 3, "other")
		tr.dns(2, 2, "db.shop", dnsmessage.RCodeNameError)
		tr.dns(1, 1, "db.shop", dnsmessage.RCodeSuccess)
		tr.dns(1, 1, "db.shop", dnsmessage.RCodeSuccess)
		tr.dns(3, 3, "other", dnsmessage.RCodeServerFailure)
		tr.want("dns AAAA db.shop -> ok NXDOMAIN", "dns AAAA db.shop -> ok NOERROR", "dns AAAA other -> error SERVFAIL")

		// musl asks all servers at once.
		tr.dns(1, 4, "musl")
		tr.dns(1, 4, "musl")
		tr.dns(1, 4, "musl", dnsmessage.RCodeSuccess)
		tr.want("dns AAAA musl -> ok NOERROR")

		// glibc repeats its query, and Go makes a new one.
		for _, next := range []uint16{5, 6} {
			tr.dns(5, 5, "lost")
			tr.wait(5 * time.Second)
			tr.dns(uint64(next), next, "lost")
			tr.dns(uint64(next), next, "lost", dnsmessage.RCodeSuccess)
			if r := tr.want("dns AAAA lost -> error retried")[0]; r.Latency != 5002*time.Millisecond {
				t.Errorf("the latency is %v, want the time since the first attempt", r.Latency)
			}
		}

		// A slow server answers both of two lookups.
		tr.dns(1, 8, "slow")
		tr.wait(time.Second)
		tr.dns(2, 9, "slow")
		tr.dns(1, 8, "slow", dnsmessage.RCodeSuccess)
		tr.dns(2, 9, "slow", dnsmessage.RCodeSuccess)
		tr.want("dns AAAA slow -> ok NOERROR", "dns AAAA slow -> ok NOERROR")

		for range maxAttempts {
			tr.dns(7, 7, "never")
			tr.wait(5 * time.Second)
		}
		tr.wantWaiting("1 dns AAAA never")
		tr.end()
		tr.want("dns AAAA never -> unanswered")

		for range 3 {
			tr.dns(7, 7, "late")
			tr.wait(5 * time.Second)
		}
		tr.dns(7, 7, "late", dnsmessage.RCodeServerFailure)
		tr.want("dns AAAA late -> error SERVFAIL")
	})
}

func heapSize() int {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc)
}

// Each grow runs until it has filled its cgroup's limit.
func TestMemoryIsLimited(t *testing.T) {
	long := strings.Repeat("a", 900)
	for name, grow := range map[string]func(tr *trace){
		"connections": func(tr *trace) { tr.request("?") },
		"pipeline":    func(tr *trace) { tr.request(strings.Repeat(get("/a"), 2*maxPending)) },
		"line":        func(tr *trace) { tr.request("GET /" + strings.Repeat(long, 70)) },
		"early": func(tr *trace) {
			tr.request(get("/a"))
			tr.response(strings.Repeat(reply("200"), 5000))
		},
		"prepared": func(tr *trace) {
			for i := range 500 {
				tr.request(pg(t, &pgproto3.Parse{Name: fmt.Sprint(i), Query: fmt.Sprint("SELECT ", long, i, "_", tr.event.Conn)}))
			}
		},
		"header table": func(tr *trace) {
			client := newHTTP2Peer()
			client.table.SetMaxDynamicTableSizeLimit(maxTable)
			client.table.SetMaxDynamicTableSize(maxTable)
			var fields []string
			for i := range 1800 {
				fields = append(fields, fmt.Sprint(i, "="))
			}
			tr.request(http2.ClientPreface + client.headers(1, true, fields...))
		},
	} {
		t.Run(name, func(t *testing.T) {
			tr := newTrace(t, Client)
			before := heapSize()
			for opened := 1; len(tr.tracker.plain) > opened*9/10-10; opened++ {
				tr.event.Conn++
				tr.offsets, tr.rows = [2]uint64{}, nil
				grow(tr)
			}
			if used := heapSize() - before; used > totalLimit*5/4 {
				t.Errorf("the Tracker holds %d MiB, want about %d", used>>20, totalLimit>>20)
			}
			runtime.KeepAlive(tr)
		})
	}
}

func TestLeastRecentlyUsedConnectionIsDropped(t *testing.T) {
	tr := newTrace(t, Server)
	tr.request(get("/oldest"))
	line := "GET /" + strings.Repeat("a", 60000)
	for i := range uint64(2 * totalLimit / len(line)) {
		tr.event.Conn, tr.offsets = 100+i, [2]uint64{}
		tr.request(line)
	}
	if tr.tracker.size > totalLimit {
		t.Errorf("the Tracker holds %d bytes, want at most %d", tr.tracker.size, totalLimit)
	}
	if len(tr.rows) == 0 || tr.rows[0].Route != "/oldest" || tr.rows[0].Status != StatusMemory {
		t.Fatalf("the first of %d rows is not the oldest request with the status %q", len(tr.rows), StatusMemory)
	}
	tr.event.Conn, tr.offsets = 99, [2]uint64{}
	tr.request(get("/newest"))
	tr.rows = nil
	tr.response(reply("200"))
	tr.want("http GET /newest -> ok 200")
}

func TestLookupsAreLimited(t *testing.T) {
	tr := newTrace(t, Client)
	for i := range maxLookups + 1 {
		tr.dns(100, 1, fmt.Sprint("name", i))
	}
	if len(tr.rows) != 1 || tr.rows[0].Status != StatusMemory {
		t.Errorf("got %d rows, want one with the status %q", len(tr.rows), StatusMemory)
	}
}
