package containerd

import (
	"fmt"
	"maps"
	"strings"
	"testing"
)

func TestNamespaceCannotFillMemoryWithEnvironments(t *testing.T) {
	budget, large := newSpecBudget(nil), strings.Repeat("x", 1<<20)
	add := func(namespace string) *record {
		r := &record{Labels: map[string]string{criPodUID: "u", criPodNamespace: namespace}, Env: []string{large}}
		budget.admit(r)
		return r
	}
	kept := 0
	for range 500 {
		kept += len(add("evil").Env)
	}
	if kept < 16 || kept > 32 {
		t.Errorf("a namespace keeps %d environments of 1 MiB, want 16 to 32", kept)
	}
	if add("shop").Env == nil {
		t.Error("another namespace has lost its environment")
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
