//go:build linux

package tap

import (
	"context"
	"net"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpfilter"
	"trivet/internal/http/httpwatch"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/sniff"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	_ "trivet/test/kit/strict"
)

const (
	get       = "GET / HTTP/1.1\r\nHost: a\r\n\r\n"
	emptyOK   = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
	emptyFail = "HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"

	complete, dropped     = carrierv1.Caught_ENDING_COMPLETE, carrierv1.Caught_ENDING_DROPPED
	abandoned, unfinished = carrierv1.Caught_ENDING_ABANDONED, carrierv1.Caught_ENDING_PENDING
)

type caught struct {
	*carrierv1.Caught
	parts [numParts]string
}

// A fixture drives a Reader with one tap on a clock of its own. It is also the Reader's Source and
// Probes, and the tap's Owner.
type fixture struct {
	t      testing.TB
	reader *Reader
	tap    *Tap
	now    time.Time
	// socket is the result of Inspect.
	socket sockdiag.Socket
	// local is the address of a wiretap's program. stalled, if set, holds up each Send until it is closed.
	local   string
	stalled chan struct{}

	mu         sync.Mutex
	caught     []caught
	losses     map[Loss]uint64
	obstacles  []httpwatch.Obstacle
	unsearched int
}

func newFixture(t testing.TB, catch *nodev1.Catch, paths ...string) *fixture {
	f := &fixture{t: t, now: time.Now().Round(0), losses: map[Loss]uint64{}}
	condition, err := httpcatch.Parse(catch)
	filter, filterErr := httpfilter.Parse(nil, paths)
	if err != nil || filterErr != nil {
		t.Fatal(err, filterErr)
	}
	f.tap = &Tap{Catch: condition, Filter: filter, Owner: f}
	taps := []*Tap{f.tap}
	f.reader = NewReader(Config{
		Source: f, Probes: f, Taps: func() []*Tap { return taps }, IsShortOfMemory: func() bool { return false }, OnHTTP: func() {}, OnStatus: func() {},
	})
	f.reader.ctx = t.Context()
	t.Cleanup(f.reader.workers.Wait)
	return f
}

func status(s string) *nodev1.Catch { return &nodev1.Catch{Statuses: []string{s}} }

func (f *fixture) Run(context.Context, sniff.Handler) error       { return nil }
func (f *fixture) Close()                                         {}
func (f *fixture) Inspect(sniff.Conn) (sockdiag.Socket, error)    { return f.socket, nil }
func (f *fixture) IsProbeConn(sniff.Conn) bool                    { return false }
func (f *fixture) MayCarryProbes(caller, _ netip.AddrPort) bool   { return caller.Addr().IsLoopback() }
func (f *fixture) IsProbeTLS(netip.AddrPort, netip.AddrPort) bool { return false }
func (f *fixture) CountRequest()                                  {}

func (f *fixture) IsProbeRequest(req *http1.Request, _, _ netip.AddrPort) bool {
	return strings.HasPrefix(string(req.Get("user-agent")), "kube-probe/")
}

func (f *fixture) Dial(context.Context, sniff.Conn) (net.Conn, error) {
	return net.Dial("tcp", f.local)
}

func (f *fixture) locked(do func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	do()
}

func (f *fixture) CountLoss(cause Loss, n uint64) { f.locked(func() { f.losses[cause] += n }) }
func (f *fixture) ReportUnsearched()              { f.locked(func() { f.unsearched++ }) }
func (f *fixture) ReportObstacle(o httpwatch.Obstacle) {
	f.locked(func() { f.obstacles = append(f.obstacles, o) })
}

func (f *fixture) Send(_ context.Context, header *carrierv1.Caught, parts [][]byte) error {
	if f.stalled != nil {
		<-f.stalled
	}
	c := caught{Caught: header}
	for i, part := range parts {
		c.parts[i] = string(part)
	}
	f.locked(func() { f.caught = append(f.caught, c) })
	return nil
}

// pass lets time go by without packets.
func (f *fixture) pass(d time.Duration) {
	for end := f.now.Add(d); f.now.Before(end); {
		f.now = f.now.Add(min(sniff.AdvanceInterval, end.Sub(f.now)))
		handler{f.reader}.Advance(sniff.Progress{Time: f.now, Drained: true})
	}
}

type testConn struct {
	sniff.Stream
	f *fixture
}

func (f *fixture) accept(c sniff.Conn) testConn { return testConn{handler{f.reader}.Accept(c), f} }
func (f *fixture) dial() testConn               { return f.accept(sniff.Conn{}) }
func (f *fixture) join() testConn               { return f.accept(sniff.Conn{Joined: true}) }

func (c testConn) in(data string) testConn {
	c.f.socket.SegmentsIn++
	c.Data(sniff.Segment{Direction: sniff.Input, Data: []byte(data), Time: c.f.now})
	return c
}

func (c testConn) out(data string) testConn {
	c.f.socket.SegmentsOut++
	c.Data(sniff.Segment{Direction: sniff.Output, Data: []byte(data), Time: c.f.now})
	return c
}

func (c testConn) end(d sniff.Direction, reset bool) testConn {
	c.End(d, reset, c.f.now)
	return c
}

// take returns what has been caught since the last call.
func (f *fixture) take() (all []caught) {
	f.reader.workers.Wait()
	all, f.caught = f.caught, nil
	return all
}

// wantCaught returns the only new copy. parts, if given, are its leading parts; the others must be empty.
func (f *fixture) wantCaught(ending carrierv1.Caught_Ending, parts ...string) caught {
	f.t.Helper()
	all := f.take()
	if len(all) != 1 || all[0].GetEnding() != ending {
		f.t.Fatalf("caught %.200v, want one with %v", all, ending)
	}
	var want [numParts]string
	copy(want[:], parts)
	if diff := cmp.Diff(want, all[0].parts); diff != "" && len(parts) > 0 {
		f.t.Errorf("parts differ (-want +got):\n%s", diff)
	}
	return all[0]
}

// wantOnly checks that nothing more has been caught, and that there have been exactly n losses of a kind.
func (f *fixture) wantOnly(cause Loss, n uint64) {
	f.t.Helper()
	all, want := f.take(), map[Loss]uint64{}
	if n > 0 {
		want[cause] = n
	}
	if diff := cmp.Diff(want, f.losses); diff != "" || len(all) > 0 {
		f.t.Errorf("caught %.200v, want nothing; losses (-want +got):\n%s", all, diff)
	}
	if n := f.tap.bytes.used.Load(); n != 0 {
		f.t.Errorf("the tap still counts %d bytes", n)
	}
}
