//go:build linux

package containerd

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"testing"

	"trivet/node/workload"
)

func TestNamespaceCannotFillMemoryWithEnvironments(t *testing.T) {
	var kept []*record
	add := func(tenant string) *record {
		r := &record{Labels: map[string]string{criPodNamespace: tenant}, Ports: make([]workload.Port, 8_000)}
		r.Env.Entries = make([]string, 20_000)
		r.measure()
		kept = append(kept, fitRecord(r, slices.Values(kept)))
		return kept[len(kept)-1]
	}
	for range 20 {
		add("hostile")
	}
	if r := add("hostile"); r.problem != errTenantFull || r.Ports != nil || r.Env.Entries != nil {
		t.Errorf("record beyond the share has problem %v, %d ports and %d variables", r.problem, len(r.Ports), len(r.Env.Entries))
	}
	if r := add("shop"); r.problem != nil || r.Ports == nil || r.Env.Entries == nil {
		t.Errorf("record of another namespace has problem %v, %d ports and %d variables", r.problem, len(r.Ports), len(r.Env.Entries))
	}
	for i := range 40 {
		add(strconv.Itoa(i))
	}
	if r := add("late"); r.problem != nil || r.Env.Entries != nil {
		t.Errorf("record beyond the total has problem %v and %d variables, want neither", r.problem, len(r.Env.Entries))
	}
}

func TestLabelsOfPodsAreNotKept(t *testing.T) {
	want := map[string]string{criPodUID: "u", criPodNamespace: "shop", LabelWorkload: "web"}
	labels := maps.Clone(want)
	for i := range 100 {
		labels[fmt.Sprint("label", i)], labels[fmt.Sprint(LabelPort, i)] = "x", "80"
	}
	if got := trimLabels(labels); !maps.Equal(got, want) {
		t.Errorf("trimLabels kept %v, want %v", got, want)
	}
}
