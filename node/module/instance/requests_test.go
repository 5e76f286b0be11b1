//go:build linux

package instance

import (
	"encoding/binary"
	"maps"
	"strings"
	"testing"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/module/ebpf"
	"trivet/node/observe/requests"
	"trivet/rowset"
)

func TestConnectionSampler(t *testing.T) {
	t.Parallel()
	const busy, medium, quiet = 1, 2, 3
	var s connectionSampler
	// run offers events for some seconds to a node whose budget suffices for 100,000 a second.
	run := func(seconds int, rates map[uint64]int) {
		for range seconds {
			total := 0
			for cgroup, rate := range rates {
				for range rate >> s.shift(cgroup) {
					s.recordEvent(cgroup, s.shift(cgroup), 0)
					total++
				}
			}
			s.adjust(load{elapsed: time.Second, budget: float64(total) / 100_000})
		}
	}
	want := func(when string, shifts map[uint64]uint8) {
		t.Helper()
		if !maps.Equal(s.shifts, shifts) {
			t.Errorf("%s: the shifts are %v, want %v", when, s.shifts, shifts)
		}
	}
	run(5, map[uint64]int{busy: 50_000, medium: 10_000, quiet: 100})
	want("within the budget", nil)
	run(10, map[uint64]int{busy: 400_000, medium: 10_000, quiet: 100})
	want("with one busy cgroup", map[uint64]uint8{busy: 3})
	run(10, map[uint64]int{busy: 400_000, medium: 200_000, quiet: 100})
	want("with two", map[uint64]uint8{busy: 4, medium: 3})
	run(12, map[uint64]int{busy: 100, medium: 100, quiet: 100})
	want("afterwards", nil)

	for _, backlog := range []float64{0.6, 0.3, 0.5, 0.4} {
		for range 10_000 {
			s.recordEvent(busy, 0, 0)
		}
		s.recordEvent(quiet, 0, 0)
		s.adjust(load{elapsed: time.Second, backlog: backlog})
	}
	want("after a backlog has grown once", map[uint64]uint8{busy: 1})
	s.recordEvent(quiet, 0, 0)
	s.adjust(load{elapsed: time.Second, backlog: 1})
	want("when a quiet cgroup is the largest", map[uint64]uint8{busy: 1})
}

// newTestConverter returns a converter, and a function that passes it an event of a cgroup's only connection.
func newTestConverter() (*requestConverter, func(cgroup uint64, kind uint8, data string)) {
	i := &Instance{cfg: Config{Sink: func(int, rowset.Block) {}}}
	o := i.addOutput(&ebpf.Output{Table: new(modbundle.Manifest)})
	c := &requestConverter{instance: i, out: o}
	c.tracker = requests.NewTracker(c.appendRow)
	offsets := make(map[[2]uint64]uint64)
	return c, func(cgroup uint64, kind uint8, data string) {
		e := append(make([]byte, socketEventSize), data...)
		stream := [2]uint64{cgroup, uint64(kind)}
		binary.LittleEndian.PutUint64(e[8:], cgroup) // each has one connection
		binary.LittleEndian.PutUint64(e[16:], offsets[stream])
		binary.LittleEndian.PutUint64(e[32:], cgroup)
		binary.LittleEndian.PutUint32(e[76:], uint32(len(data)))
		binary.LittleEndian.PutUint16(e[80:], uint16(len(data)))
		e[84] = kind
		offsets[stream] += uint64(len(data))
		c.overdue = false
		c.put(e)
		o.rows.send()
	}
}

func TestRequestsAreUnansweredOnlyWhileAllProgramsRun(t *testing.T) {
	t.Parallel()
	const attachedAt, detachingAt = 10, 20
	for _, tc := range []struct {
		start, end time.Duration
		want       requests.Outcome
	}{
		{attachedAt - 1, attachedAt + 1, requests.Undecoded},
		{attachedAt, detachingAt - 1, requests.Unanswered},
		{attachedAt, detachingAt, requests.Undecoded},
	} {
		c, _ := newTestConverter()
		c.instance.attachedAt = attachedAt
		c.instance.detachingAt.Store(detachingAt)
		r := requests.Request{Time: tc.start, Latency: tc.end - tc.start, Outcome: requests.Unanswered}
		c.appendRow(&r)
		if r.Outcome != tc.want {
			t.Errorf("a request that waited from %d to %d is %s, want %s", tc.start, tc.end, r.Outcome, tc.want)
		}
	}
}

func TestSampleIsAdjustedWithoutRows(t *testing.T) {
	t.Parallel()
	c, put := newTestConverter()
	put(1, eventSent, strings.Repeat("\x00", clockInterval))
	if !c.overdue {
		t.Error("the sample would not be adjusted before the ring is empty")
	}
}

// A few events with many pipelined requests cost more than many events with one each.
func TestSamplerCountsRows(t *testing.T) {
	t.Parallel()
	c, put := newTestConverter()
	ping := func(cgroup uint64, turns, depth int) {
		for range turns {
			put(cgroup, eventSent, strings.Repeat("*1\r\n$4\r\nPING\r\n", depth))
			put(cgroup, eventReceived, strings.Repeat("+PONG\r\n", depth))
		}
	}
	const pipelined, ordinary = 1, 2
	ping(pipelined, 200, 100)
	ping(ordinary, 2000, 1)
	c.sampler.adjust(load{elapsed: time.Second, backlog: 1})
	if want := map[uint64]uint8{pipelined: 1}; !maps.Equal(c.sampler.shifts, want) {
		t.Errorf("the shifts are %v, want %v", c.sampler.shifts, want)
	}
}

// One connection or transaction ID can be in even the smallest sample.
func TestSamplerSparesCheaperPods(t *testing.T) {
	t.Parallel()
	const costly, innocent = 1, 2
	var s connectionSampler
	for range 10 * minSampledRate {
		s.recordEvent(costly, maxShift, 0)
	}
	for range 2 * minSampledRate {
		s.recordEvent(innocent, 0, 0)
	}
	s.shifts[costly] = maxShift
	if changed := s.adjust(load{elapsed: time.Second, backlog: 1}); len(changed) > 0 {
		t.Errorf("the shifts are %v, want none for the cheaper pod", s.shifts)
	}
}

// The node is starved, so its ring stays full and it is never calm.
func TestSamplerSparesLowRates(t *testing.T) {
	t.Parallel()
	const quiet = 1
	var s connectionSampler
	offer := func(events int, spanned time.Duration) {
		for range events >> s.shift(quiet) {
			s.recordEvent(quiet, s.shift(quiet), 0)
		}
		s.adjust(load{elapsed: sampleInterval, spanned: spanned, backlog: 1})
	}
	// 0.4 requests a second, each with a response of megabytes.
	for interval := range 1000 {
		if interval%25 == 0 {
			offer(2000, 0)
		} else {
			offer(0, 0)
		}
		if s.shift(quiet) > 0 {
			t.Fatalf("a burst was sampled in interval %d", interval)
		}
	}
	offer(25_000, 25*time.Second)
	if s.shift(quiet) > 0 {
		t.Fatal("a backlog of 1,000 events a second was sampled")
	}
	offer(100_000, 0)
	if s.shift(quiet) == 0 {
		t.Fatal("a million events a second were not sampled")
	}
	for range 100 {
		offer(0, 0)
	}
	if s.shift(quiet) > 0 {
		t.Error("the sample outlasts the load")
	}
}
