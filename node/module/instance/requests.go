//go:build linux

package instance

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"trivet/node/module/ebpf"
	"trivet/node/observe/requests"
	"trivet/rowset"
)

// The clock is read once for clockInterval bytes of events, of which each has eventOverhead
// besides its data.
const clockInterval, eventOverhead = 32 << 10, 256

type column struct {
	name string
	kind rowset.Type
}

func (o *output) hasColumns(want []column) bool {
	return slices.EqualFunc(o.rows.block.Columns, want, func(c rowset.Column, w column) bool {
		return c.Name == w.name && c.Type == w.kind
	})
}

// requestColumns lists the values that appendRow writes.
var requestColumns = []column{
	{"time", rowset.Time},
	{"pid", rowset.Uint},
	{"command", rowset.Text},
	{"cgroup", rowset.Uint},
	{"side", rowset.Text},
	{"protocol", rowset.Text},
	{"tls", rowset.Bool},
	{"operation", rowset.Text},
	{"route", rowset.Text},
	{"statement", rowset.Text},
	{"status", rowset.Text},
	{"http_status", rowset.Uint},
	{"outcome", rowset.Text},
	{"latency", rowset.Duration},
	{"queued", rowset.Duration},
	{"request_bytes", rowset.Uint},
	{"response_bytes", rowset.Uint},
	{"trace_id", rowset.Text},
	{"peer_address", rowset.IP},
	{"peer_port", rowset.Uint},
	{"peer_host", rowset.Text},
	{"weight", rowset.Uint},
}

// requestConverter is the converter for the decoder "requests". It passes the events of
// modules/requests to a [requests.Tracker], and tells the programs which to omit.
type requestConverter struct {
	instance *Instance
	out      *output
	waiting  *output // the table requests_waiting
	tracker  *requests.Tracker
	sampler  connectionSampler
	// These maps are described in modules/requests.
	ignored, shifts, overflow ebpf.Map

	event     requests.Event // scratch space
	latest    time.Duration  // the time of the latest event
	malformed int            // events of the current batch
	cause     cause
	// resampled has the time of each cgroup's last change of sample, for a minute.
	resampled map[uint64]time.Duration
	// overflowed caches the map overflow during a tick.
	overflowed map[uint64]time.Duration
	// advised holds the advice that was given since the last tick, by connection.
	advised map[uint64]uint8
	usage   usage // at the last adjustment of the sample
	// adjustedUntil is the value of latest at that adjustment.
	adjustedUntil time.Duration
	// untilClock is the number of bytes until the clock is read.
	untilClock int
	// ticks counts the calls of tick.
	ticks int
	// overdue is set when the sample must be adjusted before the next event.
	overdue bool
}

// A cause is the reason for the current call of the tracker. It decides whether a request that
// the tracker reports as unanswered really was, or whether its response may have been missed.
type cause uint8

const (
	// causeEvent is an ordinary event. Its offsets would have revealed missing bytes.
	causeEvent cause = iota
	// causeSampling means that the connection has left the sample, so the response may yet come.
	causeSampling
	// causeTime is a timeout. The event of the response may have been lost.
	causeTime
	// causeLoss means that the programs have lost track of the connection.
	causeLoss
)

func (i *Instance) startRequestConverter(o *output) (_ *requestConverter, err error) {
	waiting := slices.IndexFunc(i.outputs, func(o *output) bool { return o.hasColumns(waitingColumns) })
	if !o.hasColumns(requestColumns) || waiting < 0 {
		return nil, errors.New("the columns differ from those of the built-in module requests")
	}
	c := &requestConverter{instance: i, out: o, advised: make(map[uint64]uint8), resampled: make(map[uint64]time.Duration)}
	c.tracker, c.waiting = requests.NewTracker(c.appendRow), i.outputs[waiting]
	c.tracker.DeclareRoutes(i.cfg.Routes)
	for name, m := range map[string]*ebpf.Map{"ignored": &c.ignored, "shifts": &c.shifts, "overflow": &c.overflow} {
		*m, err = i.probe.Map(name)
		if err != nil {
			return nil, err
		}
	}
	c.usage, err = i.readUsage()
	return c, err
}

func (c *requestConverter) put(raw []byte) bool {
	if c.out.rows.full() || c.overdue {
		return false
	}
	e := socketEvent(raw)
	if !e.isValid() {
		c.malformed++
		return true
	}
	c.latest = max(c.latest, e.time())
	c.out.readUntil = max(c.out.readUntil, c.latest)
	if e.hasProcess() {
		c.sampler.recordEvent(e.cgroup(), e.shift(), len(e.data()))
	}
	e.decode(&c.event)
	switch e.kind() {
	case eventSampledOut:
		c.cause = causeSampling
	case eventLost:
		c.cause = causeLoss
	case eventRefused:
		c.instance.warn("the node has had too many connections to trace them all; find the pods that lack rows by the status '" +
			requests.StatusConnections + "', and raise the limit with --map-size connections=N --map-size sessions=N")
	default:
		c.cause = causeEvent
	}
	// Events that yield no rows never fill a batch, whose end would adjust the sample.
	c.untilClock -= eventOverhead + e.captured()
	if c.untilClock <= 0 {
		c.untilClock, c.overdue = clockInterval, time.Since(c.usage.time) >= sampleInterval
	}
	advice := c.tracker.Add(&c.event)
	if advice == requests.CaptureNothing && !e.has(flagIgnored) {
		c.ignore(e)
	}
	return true
}

// ignore makes the programs report only the amount of the connection's traffic.
func (c *requestConverter) ignore(e socketEvent) {
	id, level := e.connection(), 1+e.flags()&flagPlaintext
	if c.advised[id] >= level {
		return
	}
	c.advised[id] = level
	_ = c.ignored.Put(id, level) // a failure only costs time
}

// mayHaveMissed reports whether an event of r's cgroup was omitted without a trace since r began.
func (c *requestConverter) mayHaveMissed(r *requests.Request) bool {
	if r.Protocol == "dns" && r.Time <= c.resampled[r.Cgroup] {
		return true // a datagram has no connection whose end could be reported
	}
	last, ok := c.overflowed[r.Cgroup]
	if !ok {
		_ = c.overflow.Lookup(r.Cgroup, &last) // it fails if there has been none
		c.overflowed[r.Cgroup] = last
	}
	return r.Time <= last
}

// wasWatched reports whether all programs were attached for as long as r waited. Otherwise one of
// them may have seen the end of its connection, and none its response.
func (c *requestConverter) wasWatched(r *requests.Request) bool {
	detachingAt := time.Duration(c.instance.detachingAt.Load())
	return r.Time >= c.instance.attachedAt && (detachingAt == 0 || r.Time+r.Latency < detachingAt)
}

func (c *requestConverter) appendRow(r *requests.Request) {
	if r.Outcome == requests.Unanswered {
		if c.cause == causeSampling {
			return
		}
		if c.cause == causeLoss || !c.wasWatched(r) || (c.cause == causeTime && c.mayHaveMissed(r)) {
			r.Outcome, r.Status = requests.Undecoded, requests.StatusLost
		}
	}
	c.sampler.recordRow(r.Cgroup, uint64(r.Weight))
	rows := &c.out.rows
	b := c.appendIdentity(rows.block.Data, r.Time, r)
	b = rowset.AppendBytesOrNull(b, r.Status)
	if r.HTTPStatus == 0 {
		b = rowset.AppendNull(b)
	} else {
		b = rowset.AppendNumber(b, uint64(r.HTTPStatus))
	}
	b = rowset.AppendBytesOrNull(b, r.Outcome.String())
	if r.Outcome == requests.Undecoded {
		b = rowset.AppendNull(rowset.AppendNull(b))
	} else {
		b = rowset.AppendNumber(b, uint64(max(r.Latency, 0)))
		b = rowset.AppendNumber(b, uint64(max(r.Queued, 0)))
	}
	b = rowset.AppendNumber(b, r.RequestBytes)
	b = rowset.AppendNumber(b, r.ResponseBytes)
	b = rowset.AppendBytesOrNull(b, r.TraceID)
	b = appendPeer(b, r)
	rows.block.Data = rowset.AppendNumber(b, uint64(r.Weight))
	rows.block.Len++
	// One event or tick can end thousands of requests.
	if len(rows.block.Data) >= 2*batchBytes {
		rows.send()
	}
}

// appendIdentity appends the columns from time to statement, with which both tables begin.
func (c *requestConverter) appendIdentity(b []byte, at time.Duration, r *requests.Request) []byte {
	b = rowset.AppendNumber(b, c.out.rows.decoder.UnixTime(uint64(at)))
	b = rowset.AppendNumber(b, uint64(r.PID))
	b = rowset.AppendBytesOrNull(b, r.Command)
	b = rowset.AppendNumber(b, r.Cgroup)
	b = rowset.AppendBytesOrNull(b, r.Side.String())
	b = rowset.AppendBytesOrNull(b, r.Protocol)
	b = rowset.AppendBool(b, r.TLS)
	b = rowset.AppendBytesOrNull(b, r.Operation)
	b = rowset.AppendBytesOrNull(b, r.Route)
	return rowset.AppendBytesOrNull(b, r.Statement)
}

// appendPeer appends peer_address, peer_port and peer_host.
func appendPeer(b []byte, r *requests.Request) []byte {
	if r.Peer.IsValid() {
		b = rowset.AppendBytes(b, r.Peer.Addr().AsSlice())
		b = rowset.AppendNumber(b, uint64(r.Peer.Port()))
	} else {
		b = rowset.AppendNull(rowset.AppendNull(b))
	}
	return rowset.AppendBytesOrNull(b, r.PeerHost)
}

func (c *requestConverter) flush() (lost int, err error) {
	lost, c.malformed, c.overdue = c.malformed, 0, false
	if lost > 0 {
		err = fmt.Errorf("%d events do not have the layout of the built-in module requests", lost)
	}
	if time.Since(c.usage.time) >= sampleInterval {
		err = errors.Join(err, c.adjustSample())
	}
	return lost, err
}

// adjustSample keeps the module within its CPU budget and its ring buffer.
func (c *requestConverter) adjustSample() error {
	i := c.instance
	now, err := i.readUsage()
	if err != nil {
		return err
	}
	elapsed := now.time.Sub(c.usage.time)
	used, size := c.out.Events.Backlog()
	changed := c.sampler.adjust(load{
		elapsed: elapsed,
		spanned: c.latest - c.adjustedUntil,
		budget:  100 * (now.cpu - c.usage.cpu).Seconds() / elapsed.Seconds() / float64(i.budget().CPU),
		backlog: float64(used) / float64(size),
	})
	c.usage, c.adjustedUntil = now, c.latest
	for _, cgroup := range changed {
		c.resampled[cgroup] = readMonotonic()
		if shift := c.sampler.shift(cgroup); shift == 0 {
			err = errors.Join(err, c.shifts.Delete(cgroup))
		} else {
			i.warn("under overload, the node has sampled the connections of its busiest containers; count requests with sum(weight)")
			err = errors.Join(err, c.shifts.Put(cgroup, shift))
		}
	}
	return err
}

func (c *requestConverter) tick() error {
	clear(c.advised)
	// A response may be waiting in the ring buffer.
	now := c.latest
	if used, _ := c.out.Events.Backlog(); used == 0 {
		now = readMonotonic()
	}
	c.cause, c.overflowed = causeTime, make(map[uint64]time.Duration)
	c.tracker.Expire(now)
	c.ticks++
	if c.instance.drained {
		c.tracker.Flush(now)
	} else if c.ticks%ticksPerSnapshot == 0 {
		c.sendWaiting(now)
	}
	maps.DeleteFunc(c.resampled, func(_ uint64, at time.Duration) bool { return now-at > time.Minute })
	return nil
}

// readMonotonic reads the clock of the events.
func readMonotonic() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail
	return time.Duration(t.Nano())
}

func (*requestConverter) close() error { return nil }
