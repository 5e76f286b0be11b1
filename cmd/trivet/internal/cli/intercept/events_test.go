package intercept

import (
	"strings"
	"testing"
	"time"

	"trivet/client"
)

func TestRequestLines(t *testing.T) {
	var out strings.Builder
	r := &reporter{out: &out}
	r.event(client.Event{Kind: client.EventConnection, HTTP: true, Missed: 2})
	for _, q := range []client.Request{
		{Method: "GET", Path: "/\x1b[2J\x9b 500\n", Status: 200, Complete: true},
		{Method: "POST", Path: "/s/M", Status: 200, Complete: true, GRPCStatus: "NotFound"},
		{Method: "GET", Path: "/"},
	} {
		r.event(client.Event{Kind: client.EventRequest, Request: &q, Duration: 1500 * time.Microsecond})
	}
	r.event(client.Event{Kind: client.EventClosed, ID: 2})
	const want = `(2 events omitted because the output is too slow)
GET /%1B[2J%9B%20500%0A 200 1.5ms
POST /s/M 200 1.5ms (gRPC NotFound)
GET / - 1.5ms (no response)
connection 2 closed after 0s, 0 B in, 0 B out
`
	if out.String() != want {
		t.Errorf("got:\n%swant:\n%s", &out, want)
	}
}
