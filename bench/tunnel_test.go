package bench

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

func TestBulkFigures(t *testing.T) {
	const gib = 1 << 30
	got := bulkFigures([]uint64{0, gib}, []uint64{gib, 4 * gib}, 2*time.Second, cost{8 * time.Second, []uint64{gib / 64, gib / 32, 0}})
	want := figures{rate: 4 * gib * 8 / 1e9 / 2, perGiB: 2, perCPU: 0.5, evenly: 1. / 3, garbage: 0.78125}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("figures (-want +got):\n%s", diff)
	}
	if got := bulkFigures([]uint64{5}, []uint64{5}, time.Second, cost{time.Second, []uint64{1}}); got[rate] != 0 || len(got) != 1 {
		t.Errorf("a stream that does not move has %v", got)
	}
}

func TestFiguresAreForPeople(t *testing.T) {
	f := figures{rate: 1234.5678, perConn: 1}
	if got, want := f.String(), "CPU per connection 1, rate 1235"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
}

func TestPatternHasNoPeriodOfABlock(t *testing.T) {
	for _, size := range []int{1, dripSize, 4 << 10, 16 << 10, 64 << 10} {
		same := 0
		for i := range 1000 {
			if patternAt(i) == patternAt(i+size) {
				same++
			}
		}
		if same > 500 {
			t.Errorf("%d of 1000 bytes are the same %d bytes later", same, size)
		}
	}
}

func TestTunnelTargetsAndPage(t *testing.T) {
	tally := newTunnelTally()
	tally.cases = tunnelCases()[:1]
	name := tally.cases[0].name
	for i := range 3 {
		raw := figures{rate: 20}
		tally.add(name, native, figures{rate: 4, perGiB: 4 + float64(i), perCPU: .2}, raw)
		tally.add(name, overSSH, figures{rate: 1, perGiB: 10, perCPU: .1}, raw)
		tally.add(name, grpcTuned, figures{rate: 3, perGiB: 5, perCPU: .1, garbage: 5 + float64(i)}, raw)
	}
	res := NewResult("tunnel")
	tally.rows(res)
	tally.targets(res)
	met := make(map[string]bool)
	for _, x := range res.Targets {
		met[x.Name] = x.Met
	}
	want := map[string]bool{
		name + ": CPU s/GiB": true, name + ": rate against ssh": true, name + ": bytes per CPU against ssh": true,
		name + ": rate against grpc": false, name + ": bytes per CPU against grpc": true, name + ": CPU s/GiB of the published tunnel": true,
		name + ": bytes that the published tunnel allocates, % of those that it moves": false,
	}
	if diff := cmp.Diff(want, met); diff != "" {
		t.Errorf("targets (-want +got):\n%s", diff)
	}
	var page strings.Builder
	if err := res.HTML(&page); err != nil {
		t.Fatal(err)
	}
	if s := page.String(); !strings.Contains(s, "<svg") || strings.Contains(s, "http") || strings.Contains(s, "ZgotmplZ") {
		t.Errorf("the page is not one by itself with charts:\n%s", s)
	}
}
