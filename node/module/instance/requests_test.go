package instance

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/net/http2"

	"trivet/internal/module/modbundle"
	"trivet/modules"
	"trivet/node/module/ebpf"
	"trivet/node/module/requests"
	"trivet/proto/trivet/row/v1/rowset"
	"trivet/test/kit/wait"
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
					s.charge(cgroup, 0, s.shift(cgroup), 0)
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
			s.charge(busy, 0, 0, 0)
		}
		s.charge(quiet, 0, 0, 0)
		s.adjust(load{elapsed: time.Second, backlog: backlog})
	}
	want("after a backlog has grown once", map[uint64]uint8{busy: 1})
	s.charge(quiet, 0, 0, 0)
	s.adjust(load{elapsed: time.Second, backlog: 1})
	want("when a quiet cgroup is the largest", map[uint64]uint8{busy: 1})
}

func TestSamplerChargesPods(t *testing.T) {
	t.Parallel()
	const containers, innocent = 20, 100
	var s connectionSampler
	for cgroup := range uint64(containers) {
		for range minSampledRate - 1 {
			s.charge(1+cgroup, 1, 0, 0)
		}
	}
	for range 2 * minSampledRate {
		s.charge(innocent, 2, 0, 0)
	}
	s.adjust(load{elapsed: time.Second, backlog: 1})
	if s.shift(innocent) != 0 || len(s.shifts) < containers/2 {
		t.Errorf("the shifts are %v, want them for the pod with many containers", s.shifts)
	}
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

// Each of these fields moves all entries of a large header table, and none yields a row.
func TestSamplerChargesDecoding(t *testing.T) {
	t.Parallel()
	const crafted, ordinary = 1, 2
	c, put := newTestConverter()
	c.sampler.backlog = 0.5
	headers := func(block string) string {
		return string([]byte{0, byte(len(block) >> 8), byte(len(block)), 1, 4, 0, 0, 0, 2}) + block
	}
	put(crafted, eventSent, http2.ClientPreface+headers("\x3f\xe1\xff\x03"))
	overdue := false
	for range 40 {
		put(crafted, eventSent, headers(strings.Repeat("\x41\x00", 8000)))
		overdue = overdue || c.overdue
	}
	if !overdue {
		t.Error("the sample would not be adjusted before the ring is empty")
	}
	for range 2000 {
		put(ordinary, eventSent, "*1\r\n$4\r\nPING\r\n")
		put(ordinary, eventReceived, "+PONG\r\n")
	}
	c.sampler.adjust(load{elapsed: time.Second, backlog: 1})
	if want := map[uint64]uint8{crafted: 1}; !maps.Equal(c.sampler.shifts, want) {
		t.Errorf("the shifts are %v, want %v", c.sampler.shifts, want)
	}
}

// A few events with many pipelined requests cost more than many events with one each.
func TestSamplerChargesRows(t *testing.T) {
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
		s.charge(costly, costly, maxShift, 0)
	}
	for range 2 * minSampledRate {
		s.charge(innocent, innocent, 0, 0)
	}
	s.shifts[costly] = maxShift
	if changed := s.adjust(load{elapsed: time.Second, backlog: 1}); len(changed) > 0 {
		t.Errorf("the shifts are %v, want none for the cheaper pod", s.shifts)
	}
}

// Two loads of the module must sample the same transactions of one socket differently.
func TestSampleIsSecret(t *testing.T) {
	check := func(errs ...error) {
		t.Helper()
		if err := errors.Join(errs...); err != nil {
			t.Fatal(err)
		}
	}
	conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IP{127, 0, 0, 1}})
	check(err)
	defer conn.Close()
	address := conn.LocalAddr().(*net.UDPAddr)
	lookUp := func(id uint16) {
		query := new(dns.Msg).SetQuestion(fmt.Sprint(id, ".test."), dns.TypeA)
		query.Id = id
		for _, m := range []*dns.Msg{query, new(dns.Msg).SetReply(query)} {
			data, err1 := m.Pack()
			_, err2 := conn.WriteTo(data, address)
			_, err3 := conn.Read(data)
			check(err1, err2, err3)
		}
	}
	const lookups = 256
	var samples [2]map[string]bool
	for n := range samples {
		b, err := modules.Bundle("requests")
		check(err)
		b.Manifest.Programs = slices.DeleteFunc(b.Manifest.Programs, func(p modbundle.Program) bool { return p.IsUprobe() })
		b.Manifest.Budget.CPU = unlimitedCPU
		b.Manifest.Params = map[string]modbundle.Literal{
			"pid": modbundle.Literal(fmt.Sprint(os.Getpid())), "dns_port": modbundle.Literal(fmt.Sprint(address.Port)),
		}
		var cgroup atomic.Uint64
		samples[n] = make(map[string]bool)
		i := start(t, b, func(b rowset.Block) {
			for values := range b.Rows() {
				cgroup.Store(values[b.Columns.Index("cgroup")].Number)
				if values[b.Columns.Index("weight")].Number == 2 {
					samples[n][fmt.Sprint(values[b.Columns.Index("route")].Any(rowset.Text))] = true
				}
			}
		})
		lookUp(lookups)
		wait.Until(t, "a row names the cgroup", func() bool { return cgroup.Load() != 0 })
		shifts, err := i.probe.Map("shifts")
		check(err)
		check(shifts.Put(cgroup.Load(), uint8(1)))
		for id := range uint16(lookups) {
			lookUp(id)
		}
		check(i.Stop())
		if got := len(samples[n]); got < lookups/4 || got > lookups*3/4 {
			t.Errorf("the sample has %d of %d lookups, want about half", got, lookups)
		}
	}
	if maps.Equal(samples[0], samples[1]) {
		t.Error("both loads have chosen the same lookups")
	}
}
