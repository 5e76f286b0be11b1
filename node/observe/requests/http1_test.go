//go:build linux

package requests

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

func get(path string) string { return "GET " + path + " HTTP/1.1\r\nHost: shop\r\n\r\n" }
func reply(status string) string {
	return "HTTP/1.1 " + status + " Reason\r\nContent-Length: 2\r\n\r\nok"
}

const chunkedHead = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"

func TestColumns(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		const (
			head = "POST /orders/7?token=secret HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 900\r\n" +
				"X-B3-TraceId: 80f198ee56343ba8\r\n\r\n"
			interim, final = "HTTP/1.1 100 Continue\r\n\r\n", "HTTP/1.1 500 No\r\nContent-Length: 70000\r\n\r\n"
		)
		side := tr.event.Side
		tr.event.TLS, tr.event.Weight = true, 4
		tr.request(head)
		start := tr.event.Time
		tr.response(interim)
		tr.move(toServer, "{", 899)
		tr.response(final)
		tr.move(toClient, "", 70000) // sendfile
		want := []Request{{
			Time: start, PID: 7, Cgroup: 9, Command: "app", Side: side, Protocol: "http", TLS: true, Operation: "POST",
			Route: "/orders/{id}", Status: "500", HTTPStatus: 500, Outcome: Error, Latency: 4 * time.Millisecond, TraceID: "80f198ee56343ba8",
			RequestBytes: uint64(len(head) + 900), ResponseBytes: uint64(len(interim+final) + 70000), Peer: testPeer, Weight: 4,
		}}
		if diff := cmp.Diff(want, tr.rows, cmpopts.EquateComparable(testPeer)); diff != "" {
			t.Errorf("rows (-want +got):\n%s", diff)
		}
	})
}

func TestSideIsInferred(t *testing.T) {
	tr := newTrace(t, UnknownSide)
	tr.request(get("/a"))
	tr.response(reply("200"))
	if side := tr.want("http GET /a -> ok 200")[0].Side; side != Client {
		t.Errorf("the sender of a request is the %s", side)
	}
}

func TestPipelining(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		tr.request(get("/a") + get("/b"))
		tr.request(get("/c"))
		tr.response(reply("200") + reply("404"))
		tr.request(get("/d"))
		tr.response(reply("500") + reply("201"))
		tr.want("http GET /a -> ok 200", "http GET /b -> ok 404", "http GET /c -> error 500", "http GET /d -> ok 201")

		// After a gap, taking turns does not show that the responses have caught up.
		tr.request(get("/e") + get("/f") + get("/g"))
		tr.offsets[toClient] += uint64(len(reply("200")))
		tr.response(reply("500"))
		for range 6 {
			tr.request(get("/h"))
			tr.response(reply("500"))
		}
		tr.response(reply("200"))
		for _, r := range tr.rows {
			if r.Status != StatusLost {
				t.Errorf("%s is paired with %s", r.Route, r.Status)
			}
		}
		if len(tr.rows) != 9 {
			t.Errorf("%d requests are counted as lost, want 9", len(tr.rows))
		}
		tr.rows = nil
		tr.wait(time.Second)
		tr.request(get("/i"))
		tr.response(reply("200"))
		tr.want("http GET /i -> ok 200")
	})
}

func TestUnanswered(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		tr.request(get("/slow"))
		tr.wantWaiting()
		tr.wait(time.Minute)
		tr.want()
		if got := tr.wantWaiting("1 http GET /slow")[0].Latency; got != time.Minute {
			t.Errorf("it has waited %v, want a minute", got)
		}
		tr.response(reply("504"))
		tr.wantWaiting()
		if got := tr.want("http GET /slow -> error 504")[0].Latency; got != time.Minute+time.Millisecond {
			t.Errorf("the latency is %v, want a minute", got)
		}
		tr.request(get("/next"))
		tr.response(reply("404"))
		tr.request(get("/last"))
		tr.end()
		tr.want("http GET /next -> ok 404", "http GET /last -> unanswered")
	})
}

func TestEndOfConnection(t *testing.T) {
	for response, want := range map[string]string{
		chunkedHead + "1\r\na\r\n":                       "unknown 200",
		"HTTP/1.0 200 OK\r\n\r\nuntil the end":           "ok 200",
		"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nab": "unanswered 200",
		"HTTP/1.1 502 No\r\nContent-Length: 9\r\n\r\nab": "error 502",
	} {
		tr := newTrace(t, Client)
		tr.request(get("/events"))
		tr.response(response)
		tr.wait(time.Minute)
		tr.want()
		tr.wantWaiting()
		tr.end()
		tr.want("http GET /events -> " + want)
	}
}

func TestBodyIsNotRead(t *testing.T) {
	for side, want := range map[Side]string{Client: "ok 200", Server: "unanswered 200"} {
		tr := newTrace(t, side)
		tr.request(get("/health"))
		tr.response(strings.TrimSuffix(reply("200"), "ok"))
		tr.end()
		tr.want("http GET /health -> " + want)
	}
}

func TestSlowUpload(t *testing.T) {
	tr := newTrace(t, Server)
	tr.request("PUT /file HTTP/1.1\r\nContent-Length: 5\r\n\r\n")
	for range 5 {
		tr.wait(5 * time.Second)
		tr.request("x")
	}
	tr.response(reply("201"))
	tr.want("http PUT /file -> ok 201")
}

func TestUncapturedFraming(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		tr.move(toServer, "GET /search?q=secret", 5000)
		tr.move(toClient, chunkedHead+"10\r\n", 50000)
		tr.response("rest\r\n0\r\n\r\n")
		tr.move(toServer, "POST /upload/secr", 5000)
		tr.request("more of the body")
		tr.move(toClient, "HTTP/1.1 500 No\r\nSet-Cookie: ", 5000)
		tr.request(get("/next"))
		tr.move(toClient, chunkedHead, 5000)
		tr.wait(blindTime)
		rows := tr.want("http GET /search -> ok 200", "http POST /upload/… -> error 500", "http GET /next -> ok 200")
		if r := rows[1]; r.Latency != 2*time.Millisecond || r.RequestBytes != 5033 || r.ResponseBytes != 5029 {
			t.Errorf("got %v, %d and %d bytes, want 2ms, 5033 and 5029", r.Latency, r.RequestBytes, r.ResponseBytes)
		}
	})
}

// Go's client writes and reads in different threads.
func TestResponseBeforeItsRequest(t *testing.T) {
	tr := newTrace(t, Client)
	tr.request(get("/a"))
	tr.response(reply("200"))
	tr.response(reply("500"))
	tr.request(get("/b"))
	tr.want("http GET /a -> ok 200", "http GET /b -> error 500")

	// Nothing that has waited longer is a response to the next request.
	tr.response(reply("408"))
	tr.wait(2 * earlyTime)
	tr.request(get("/c"))
	tr.response(reply("200"))
	tr.want("http GET /c -> ok 200")
}

func TestResponseWithoutRequest(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.response(reply("500"))
		tr.request(get("/a"))
		tr.response(reply("200"))
		tr.end()
		tr.want("http -> undecoded lost", "http GET /a -> ok 200")
	})
}

func TestResponseAfterConnectionIsForgotten(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.request(get("/a"))
		tr.wait(idleLimit)
		tr.wantWaiting()
		tr.want("http GET /a -> undecoded lost")

		// The programs meet the socket at the response.
		tr.offsets = [2]uint64{midstream, midstream}
		tr.response(reply("500"))
		tr.request(get("/b"))
		tr.response(reply("200"))
		tr.end()
		tr.want("http GET /b -> ok 200")

		// They have seen this request, but its event is missing.
		tr.offsets = [2]uint64{midstream + 20, midstream}
		tr.response(reply("500"))
		tr.end()
		tr.want("http -> undecoded lost")

		tr.offsets, tr.event.TLS = [2]uint64{midstream, midstream}, true
		tr.response(reply("500"))
		tr.end()
		tr.want("http -> undecoded lost")
	})
}

func TestUpgrade(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		tr.request("CONNECT secret.example:80 HTTP/1.1\r\n\r\n")
		tr.response("HTTP/1.1 200 OK\r\n\r\n")
		tr.request("GET /chat HTTP/1.1\r\nUpgrade: websocket\r\n\r\n")
		tr.response("HTTP/1.1 101 Switching\r\n\r\n")
		tr.request("\x81\x02hi")
		tr.end()
		tr.want("http CONNECT -> ok 200", "http GET /chat -> ok 101", "unknown -> undecoded unknown protocol")
	})
}

func newHTTPLoop() func() {
	tracker := NewTracker(func(*Request) {})
	request := Event{Conn: 1, Command: []byte("app"), Data: []byte("GET /api/v1/orders/12345?expand=items HTTP/1.1\r\nHost: shop\r\n" +
		"User-Agent: curl/8\r\nAccept: */*\r\nCookie: " + strings.Repeat("c", 100) + "\r\n\r\n")}
	response := Event{Conn: 1, Command: []byte("app"), Sent: true, Data: []byte("HTTP/1.1 200 OK\r\nServer: nginx\r\n" +
		"Date: Sat, 26 Dec 2026 19:00:00 GMT\r\nContent-Type: text/plain\r\nContent-Length: 2\r\nConnection: keep-alive\r\n\r\nok")}
	return func() {
		for _, e := range [...]*Event{&request, &response} {
			e.Size = len(e.Data)
			tracker.Add(e)
			e.Offset += uint64(e.Size)
		}
	}
}

func TestHTTPDoesNotAllocate(t *testing.T) {
	if n := testing.AllocsPerRun(100, newHTTPLoop()); n > 0 {
		t.Errorf("a request takes %v allocations", n)
	}
}

func BenchmarkHTTP(b *testing.B) {
	exchange := newHTTPLoop()
	b.ReportAllocs()
	for b.Loop() {
		exchange()
	}
}
