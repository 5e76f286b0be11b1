package agent

import (
	"testing"

	"trivet/internal/http/httpfilter"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

func TestPodsShareCompiledFilters(t *testing.T) {
	resolve := func(name, value string) *httpfilter.Filter {
		pod := &workload.Pod{Containers: []workload.Container{{Name: "app"}}}
		r, err := resolveRule(pod, &nodev1.Intercept{Container: "app", HeaderFilters: map[string]string{name: value}})
		if err != nil {
			t.Fatal(err)
		}
		return r.Filter
	}
	first := resolve("a", "bc+")
	if resolve("a", "bc+") != first {
		t.Error("the same filter was compiled twice")
	}
	if resolve("ab", "c+") == first {
		t.Error("different filters share a copy")
	}
}
