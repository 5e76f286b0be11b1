//go:build linux

package requests

import (
	"net/netip"
	"time"
	"unsafe"
)

// An origin holds the columns that a request takes from its first event.
type origin struct {
	pid, weight uint32
	cgroup      uint64
	command     string
	peer        netip.AddrPort
	host        string
	side        Side
	tls         bool
	// arrived is when the data of the latest read had reached the socket, at the latest.
	arrived time.Duration
}

func (o *origin) update(t *Tracker, e *Event) {
	o.pid, o.cgroup, o.weight = e.PID, e.Cgroup, max(e.Weight, 1)
	if o.command != string(e.Command) {
		o.command = t.intern(e.Command)
	}
	if !e.Sent {
		o.arrived = e.Time - e.Queued
	}
	if e.Peer.IsValid() {
		o.peer = e.Peer
	}
	if o.side == UnknownSide {
		o.side = e.Side
	}
}

func (o *origin) newRequest(protocol string, start time.Duration) (r Request) {
	o.initRequest(&r, protocol, start)
	return r
}

// initRequest is newRequest without a copy. r must be zero.
func (o *origin) initRequest(r *Request, protocol string, start time.Duration) {
	o.setStart(r, start)
	r.Protocol = protocol
	r.PID, r.Cgroup, r.Command, r.Weight = o.pid, o.cgroup, o.command, o.weight
	r.Side, r.TLS, r.Peer, r.PeerHost = o.side, o.tls, o.peer, o.host
}

// setStart records when the process sent or read the first byte of r.
func (o *origin) setStart(r *Request, start time.Duration) {
	r.Time = start
	if o.side == Server {
		r.Queued = max(start-o.arrived, 0)
	}
}

// setEnd records that the process sent or read the last byte of the response to r at end.
func (o *origin) setEnd(r *Request, end time.Duration) {
	if o.side == Client {
		r.Queued = max(end-max(o.arrived, r.Time), 0)
	}
}

// arrival returns the Time of the row for a request that is in progress.
func (r *Request) arrival() time.Duration {
	if r.Side == Server {
		return r.Time - r.Queued
	}
	return r.Time
}

// An exchange is a request that awaits the end of its response. Until it is reported, its Time
// is when the process sent or read it.
type exchange struct {
	Request
	// active is when the latest byte of the request moved.
	active time.Duration
	wait   waitState
	// auxiliary marks a login or another step that gets a row only if it fails.
	auxiliary bool
	reported  bool
	// hasEndMark is set if the protocol marks the end of a streaming response.
	hasEndMark bool
	// lacksEnd is set while the rest of a long response passes without being captured.
	lacksEnd bool
	// statementSize is the statement's part of the connection's memory use, in bytes.
	statementSize int

	// step and count belong to the decoder.
	step  uint8
	count int
}

// exchangeSize leaves room for a route and a trace ID. Statements are counted separately.
const exchangeSize = int(unsafe.Sizeof(exchange{})) + 640

// A waitState says what silence and the end of the connection mean for an exchange.
type waitState uint8

const (
	// due is listed as waiting while its connection is silent.
	due waitState = iota
	// blocking is listed like due, but waits for work, so the requests behind it are not late.
	blocking
	// indefinite may take any time without being listed, but must end before the connection does.
	indefinite
	// streaming has been answered, and goes on until either side has had enough.
	streaming
)

func (x *exchange) fail(status string) { x.Status, x.Outcome = status, Error }

// succeed notes evidence of a success. An error that was seen before it stands.
func (x *exchange) succeed() {
	if x.Outcome == Unknown {
		x.Outcome = OK
	}
}

// missEnd notes that the response has stopped short. Either side may have given up.
func (x *exchange) missEnd() {
	if x.Outcome == OK {
		x.Outcome = Unknown
	}
}

// report emits x, unless that has happened before.
func (t *Tracker) report(x *exchange, end time.Duration) {
	// An auxiliary step without a name is nothing that the application asked for.
	uninteresting := x.auxiliary && x.Outcome != Error && (x.Outcome != Unanswered || x.Operation == "")
	if x.reported || uninteresting {
		return
	}
	x.reported, x.Time = true, x.arrival()
	x.Latency = max(end-x.Time, 0)
	t.emit(&x.Request)
}

func (t *Tracker) reportUnanswered(x *exchange, now time.Duration) {
	x.Outcome = Unanswered
	t.report(x, now)
}

func (t *Tracker) reportUndecoded(x *exchange, why string) {
	x.Status, x.Outcome = why, Undecoded
	t.report(x, x.Time)
}

// reportCutOff emits x, whose connection ended now. lastByte is the time of the latest response.
func (t *Tracker) reportCutOff(x *exchange, lastByte, now time.Duration) {
	if x.hasEndMark {
		x.missEnd()
	}
	if x.wait == streaming || x.Outcome == Error {
		t.report(x, lastByte)
	} else {
		t.reportUnanswered(x, now)
	}
}
