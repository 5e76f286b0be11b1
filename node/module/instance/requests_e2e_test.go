//go:build e2e

package instance

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"testing"

	cilium "github.com/cilium/ebpf"
	"github.com/miekg/dns"

	"trivet/internal/module/modbundle"
	"trivet/modules"
	"trivet/node/module/ebpf"
	"trivet/rowset"
	"trivet/test/kit/wait"
)

// The lookups of one socket are sampled one by one, so that the weights give the right total.
func TestLookupsAreSampled(t *testing.T) {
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
	b, err := modules.Bundle("requests")
	check(err)
	b.Manifest.Budget.CPU = unlimitedCPU
	b.Manifest.Params = map[string]modbundle.Literal{
		"pid": modbundle.Literal(fmt.Sprint(os.Getpid())), "dns_port": modbundle.Literal(fmt.Sprint(address.Port)),
	}
	var cgroup atomic.Uint64
	sample := make(map[string]bool)
	i := start(t, b, func(b rowset.Block) {
		for values := range b.Rows() {
			cgroup.Store(values[b.Columns.Index("cgroup")].Number)
			if values[b.Columns.Index("weight")].Number == 2 {
				sample[fmt.Sprint(values[b.Columns.Index("route")].Any(rowset.Text))] = true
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
	m, err := i.probe.Map("marks")
	check(err)
	marks, self := &ebpf.Marks{Map: m.(*cilium.Map)}, uint32(os.Getpid())
	if got, complete := marks.Take(); !complete || !slices.Contains(got, ebpf.Mark{PID: self, Kind: ebpf.MarkSampled, Cgroup: cgroup.Load()}) {
		t.Errorf("Take() = %v, %t; want this process to be marked as sampled", got, complete)
	}
	marks.SetForeign(self, true)
	before := i.Counters().Produced
	lookUp(0)
	if got, _ := marks.Take(); i.Counters().Produced != before || !slices.Equal(got, []ebpf.Mark{{PID: self}}) {
		t.Errorf("a foreign process has %d events and the marks %v", i.Counters().Produced-before, got)
	}
	check(i.Stop())
	if got := len(sample); got < lookups/4 || got > lookups*3/4 {
		t.Errorf("the sample has %d of %d lookups, want about half", got, lookups)
	}
}
