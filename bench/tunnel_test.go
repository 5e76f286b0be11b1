package bench

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

func TestBulkMeasurement(t *testing.T) {
	const gib = 1 << 30
	got := bulkMeasurement([]uint64{0, gib}, []uint64{gib, 4 * gib}, 2*time.Second, cost{8 * time.Second, []uint64{gib / 64, gib / 32, 0}})
	want := measurement{metricRate: 4 * gib * 8 / 1e9 / 2, metricCPUPerGiB: 2, metricGiBPerCPU: 0.5, metricFairness: 1. / 3, metricAllocated: 0.78125}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("bulkMeasurement() mismatch (-want +got):\n%s", diff)
	}
	if got := bulkMeasurement([]uint64{5}, []uint64{5}, time.Second, cost{time.Second, []uint64{1}}); got[metricRate] != 0 || len(got) != 1 {
		t.Errorf("bulkMeasurement() of a stalled stream = %v, want only a zero rate", got)
	}
}

func TestMeasurementString(t *testing.T) {
	f := measurement{metricRate: 1234.5678, metricCPUPerConn: 1}
	if got, want := f.String(), "CPU per connection 1, rate 1235"; got != want {
		t.Errorf("String() = %q, want %q", got, want)
	}
}

func TestPatternIsAperiodic(t *testing.T) {
	for _, size := range []int{1, dripSize, 4 << 10, 16 << 10, 64 << 10} {
		same := 0
		for i := range 1000 {
			if patternAt(i) == patternAt(i+size) {
				same++
			}
		}
		if same > 500 {
			t.Errorf("%d of 1000 bytes repeat at offset %d", same, size)
		}
	}
}

func TestTunnelTargetsAndPage(t *testing.T) {
	tally := newTunnelTally()
	tally.cases = tunnelCases()[:1]
	name := tally.cases[0].name
	for i := range 3 {
		raw := measurement{metricRate: 20}
		tally.add(name, native, measurement{metricRate: 4, metricCPUPerGiB: 4 + float64(i), metricGiBPerCPU: .2}, raw)
		tally.add(name, overSSH, measurement{metricRate: 1, metricCPUPerGiB: 10, metricGiBPerCPU: .1}, raw)
		tally.add(name, grpcTuned, measurement{metricRate: 3, metricCPUPerGiB: 5, metricGiBPerCPU: .1, metricAllocated: 5 + float64(i)}, raw)
	}
	res := NewResult("tunnel")
	tally.addRows(res)
	tally.addTargets(res)
	met := make(map[string]bool)
	for _, x := range res.Targets {
		met[x.Name] = x.Met
	}
	want := map[string]bool{
		name + ": CPU s/GiB": true, name + ": rate vs. ssh": true, name + ": bytes per CPU vs. ssh": true,
		name + ": rate vs. grpc": false, name + ": bytes per CPU vs. grpc": true, name + ": gRPC tunnel CPU s/GiB": true,
		name + ": gRPC tunnel allocations, % of bytes transferred": false,
	}
	if diff := cmp.Diff(want, met); diff != "" {
		t.Errorf("targets (-want +got):\n%s", diff)
	}
	var page strings.Builder
	if err := res.HTML(&page); err != nil {
		t.Fatal(err)
	}
	if s := page.String(); !strings.Contains(s, "<svg") || strings.Contains(s, "http") || strings.Contains(s, "ZgotmplZ") {
		t.Errorf("HTML() is not a self-contained page with charts:\n%s", s)
	}
}
