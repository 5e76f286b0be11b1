//go:build linux

package agent

import (
	"fmt"
	"strings"
	"testing"

	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

func TestAppEnvironment(t *testing.T) {
	t.Parallel()
	many := func(n int) map[string]string {
		env := map[string]string{}
		for i := range n {
			env[fmt.Sprintf("V%05d", i)] = strings.Repeat("x", 52) // 64 bytes with the overhead
		}
		return env
	}
	for name, tt := range map[string]struct {
		env     map[string]string
		kept    int
		problem string
	}{
		"3,000 variables":  {many(3000), 3000, ""},
		"50,000 variables": {many(50000), 3007, "and 46988 more"},
		"large values":     {map[string]string{"A": strings.Repeat("x", 130<<10), "B": strings.Repeat("x", 8<<20)}, 0, `size: "A", "B"`},
		"binary":           {map[string]string{"A": "\xff", "B": "\x00", "\xfe": "x", "C": "é\n"}, 1, `UTF-8: "A", "B", "\xfe"`},
	} {
		tt.env["X_DB"] = "db"
		got, err := appEnvironment(workload.NewContainer("app", nil, tt.env, nil), new(maxEnvironment))
		if got["X_DB"] != "db" || got[containerVariable] != "app" || len(got)-2 != tt.kept {
			t.Errorf("%s: X_DB = %q with %d others, want db and %d", name, got["X_DB"], len(got)-2, tt.kept)
		}
		if (err == nil) != (tt.problem == "") || !strings.Contains(fmt.Sprint(err), tt.problem) {
			t.Errorf("%s: error = %v, want %q", name, err, tt.problem)
		}
	}
}

func TestWaitingInterceptsShareAnEnvironment(t *testing.T) {
	t.Parallel()
	pod, exported := new(workload.Pod), exports{}
	app := workload.NewContainer("app", nil, map[string]string{"X_DB": "db"}, nil)
	first := exported.get(t.Context(), pod, app).container
	sent := shallowCopy(&nodev1.ReviewInterceptRequest{Container: exported.get(t.Context(), pod, app).container})
	if sent.GetContainer() != first || first.GetEnvironment()["X_DB"] != "db" {
		t.Errorf("the second review has %p, want the first one's %p: %v", sent.GetContainer(), first, first)
	}
	other := exported.get(t.Context(), pod, workload.NewContainer("other", nil, nil, nil)).container
	if got := other.GetEnvironment()[containerVariable]; got != "other" {
		t.Errorf("another container got the environment of %q", got)
	}
}
