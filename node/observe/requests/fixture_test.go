//go:build linux

package requests

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"
)

var testPeer = netip.MustParseAddrPort("10.0.0.2:80")

// A trace feeds one connection to a Tracker. Each event takes a millisecond.
type trace struct {
	t       testing.TB
	tracker *Tracker
	rows    []Request
	// event is the template for all events.
	event   Event
	offsets [2]uint64
	advice  Advice
}

func newTrace(t testing.TB, side Side) *trace {
	tr := &trace{t: t, event: Event{Conn: 1, Side: side, PID: 7, Cgroup: 9, Command: []byte("app"), Peer: testPeer, Time: time.Hour}}
	tr.tracker = NewTracker(func(r *Request) {
		text := r.Operation + r.Route + r.Statement + r.Status + r.TraceID
		if !utf8.ValidString(text) || len(text) > 2000 || r.Latency < 0 || r.Weight == 0 || r.Side == UnknownSide {
			t.Errorf("invalid row %+v", *r)
		}
		tr.rows = append(tr.rows, *r)
	})
	return tr
}

// bothSides runs a test as the client and as the server see it.
func bothSides(t *testing.T, test func(t *testing.T, tr *trace)) {
	for _, side := range []Side{Client, Server} {
		t.Run(side.String(), func(t *testing.T) { test(t, newTrace(t, side)) })
	}
}

func (tr *trace) add(kind Kind) {
	tr.event.Kind = kind
	tr.event.Time += time.Millisecond
	tr.advice = tr.tracker.Add(&tr.event)
}

// move adds an event of which unseen further bytes were not captured.
func (tr *trace) move(dir direction, data string, unseen int) {
	e := &tr.event
	e.Sent, e.Offset, e.Data, e.Size = (dir == toServer) != (e.Side == Server), tr.offsets[dir], []byte(data), len(data)+unseen
	e.Reverse, e.HasReverse = tr.offsets[1-dir], true
	tr.offsets[dir] += uint64(e.Size)
	tr.add(Data)
	e.HasReverse, e.Queued = false, 0
	clear(e.Data) // the caller reuses its buffer
}

func (tr *trace) request(data string)  { tr.move(toServer, data, 0) }
func (tr *trace) response(data string) { tr.move(toClient, data, 0) }

func (tr *trace) wait(d time.Duration) {
	for ; d > 0; d -= time.Second {
		tr.event.Time += min(d, time.Second)
		tr.tracker.Expire(tr.event.Time)
	}
}

// end closes the connection and checks that the Tracker lets go of everything.
func (tr *trace) end() {
	tr.t.Helper()
	tr.add(Close)
	tr.wait(2 * giveUpTime)
	if k := tr.tracker; k.size != 0 || len(k.plain)+len(k.secure)+len(k.lookups)+len(k.unread)+k.lookupCount > 0 {
		tr.t.Errorf("the Tracker still holds %d bytes and %d lookups", k.size, k.lookupCount)
	}
}

// wantWaiting checks and returns the groups of waiting requests.
func (tr *trace) wantWaiting(lines ...string) []*Request {
	tr.t.Helper()
	groups := tr.tracker.Waiting(tr.event.Time, func(*Request) bool { return true })
	var got []string
	for _, r := range groups {
		got = append(got, strings.Join(strings.Fields(fmt.Sprint(r.Weight, " ", r.Protocol, " ", r.Operation, " ", r.Route, r.Statement)), " "))
	}
	slices.Sort(got)
	if diff := cmp.Diff(lines, got); diff != "" {
		tr.t.Fatalf("waiting (-want +got):\n%s", diff)
	}
	return groups
}

func describe(rows []Request) (lines []string) {
	for _, r := range rows {
		line := strings.Join(strings.Fields(fmt.Sprint(r.Protocol, " ", r.Operation, " ", r.Route, r.Statement, " -> ", r.Outcome, " ", r.Status)), " ")
		lines = append(lines, line)
	}
	return lines
}

// want checks and returns the rows since its last call.
func (tr *trace) want(lines ...string) []Request {
	tr.t.Helper()
	rows := tr.rows
	tr.rows = nil
	if diff := cmp.Diff(lines, describe(rows)); diff != "" {
		tr.t.Fatalf("rows (-want +got):\n%s", diff)
	}
	return slices.Clip(rows)
}
