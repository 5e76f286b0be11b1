//go:build linux

package requests

import (
	"strings"
	"testing"
)

func record(kind byte, content string) string {
	return string([]byte{1, kind, 0, 1, byte(len(content) >> 8), byte(len(content)), 0, 0}) + content
}

var (
	beginRecord = record(fastCGIBegin, "\x00\x01\x01\x00\x00\x00\x00\x00")
	endRecord   = record(fastCGIEnd, "\x00\x00\x00\x00\x00\x00\x00\x00")
	getParams   = "\x0e\x03REQUEST_METHODGET\x0b\x02REQUEST_URI/a"
	fastCGIGet  = beginRecord + record(fastCGIParams, getParams) + record(fastCGIParams, "")
)

func TestFastCGIStatus(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		for _, tc := range []struct {
			output []string
			want   string
			status uint16
		}{
			{[]string{"Content-type: text/html\r\n\r\nStatus: 500\r\n"}, "ok 200", 200},
			{[]string{"location: /b\n\n"}, "ok 302", 302},
			{[]string{"Location: /b\r\nStatus: 201 Created\r\n\r\n"}, "ok 201", 201},
			{[]string{"X: y\r\nSta", "tus:50", "3\r\n\r\n"}, "error 503", 503},
			{nil, "error no header", 0},
		} {
			tr.request(fastCGIGet)
			for _, content := range tc.output {
				tr.response(record(fastCGIStdout, content))
			}
			tr.response(endRecord)
			if got := tr.want("fastcgi GET /a -> " + tc.want)[0].HTTPStatus; got != tc.status {
				t.Errorf("%q has the number %d, want %d", tc.output, got, tc.status)
			}
		}
	})
}

func TestFastCGILargeParams(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		request := beginRecord + record(fastCGIParams, getParams+"\x0b\x80\x00\x20\x00HTTP_COOKIE"+strings.Repeat("x", 0x2000)) + record(fastCGIParams, "")
		for _, captured := range []int{4096, len(beginRecord) + recordHeaderSize + 25, len(request)} {
			tr.move(toServer, request[:captured], len(request)-captured)
			tr.response(record(fastCGIStdout, "Status: 500\r\n\r\n") + endRecord)
		}
		tr.want("fastcgi GET /a -> error 500", "fastcgi GET -> error 500", "fastcgi GET /a -> error 500")
	})
}

func TestFastCGITraceID(t *testing.T) {
	tr := newTrace(t, Server)
	for _, s := range loadSession(t, "php-fpm") {
		tr.move(s.dir, s.data, 0)
	}
	if got := tr.want(sessions["php-fpm"]...)[0].TraceID; got != "0af7651916cd43dd8448eb211c80319c" {
		t.Errorf("got the trace ID %q", got)
	}
}

func TestRequestsDoNotAllocate(t *testing.T) {
	for _, messages := range [][2]string{
		{fastCGIGet, record(fastCGIStdout, "Status: 404 Not Found\r\n\r\n") + endRecord},
		{get("/a") + "GET /b HTTP/1.1\r\nHost: Other.example:80\r\n\r\n", reply("200") + reply("200")},
	} {
		bothSides(t, func(t *testing.T, tr *trace) {
			tracker, e := NewTracker(func(*Request) {}), &tr.event
			data := [2][]byte{[]byte(messages[0]), []byte(messages[1])}
			if n := testing.AllocsPerRun(10, func() {
				for dir, b := range data {
					e.Sent, e.Offset, e.Data, e.Size = (dir == 0) == (e.Side == Client), tr.offsets[dir], b, len(b)
					tr.offsets[dir] += uint64(len(b))
					tracker.Add(e)
				}
			}); n > 0 {
				t.Errorf("%q takes %v allocations", messages[0], n)
			}
		})
	}
}
