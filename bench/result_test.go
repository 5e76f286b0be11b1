//go:build linux

package bench

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestResultJSON(t *testing.T) {
	r := &Result{Bench: "b", Commit: "c", Machine: Machine{CPUs: 2, Kernel: "k", Load: 1.5}, Targets: []Target{}}
	r.Note("not in JSON")
	rates := []float64{30, 10, 20}
	r.Add("case", "rate", "/s", rates)
	r.Compare("other", rates, []float64{10, 10, 10})
	r.Compare("absent", rates, nil)
	r.Targets = append(r.Targets, Target{Name: "t", Want: ">= 1", Got: 2, Met: true})
	var out bytes.Buffer
	if err := r.JSON(&out); err != nil {
		t.Fatal(err)
	}
	var got, want any
	if err := json.Unmarshal(out.Bytes(), &got); err != nil {
		t.Fatal(err)
	}
	const form = `{"bench": "b", "commit": "c", "machine": {"cpus": 2, "kernel": "k", "load": 1.5},
		"rows": [{"case": "case", "metric": "rate", "unit": "/s", "n": 3, "min": 10, "median": 20, "max": 30, "ratio": {"other": 2}}],
		"targets": [{"name": "t", "want": ">= 1", "got": 2, "met": true}]}`
	if err := json.Unmarshal([]byte(form), &want); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff(want, got); d != "" {
		t.Errorf("(-want +got):\n%s", d)
	}
}

func TestRatioOf(t *testing.T) {
	// The second round was slow for both sides.
	if got, ok := ratioOf([]float64{100, 10, 90}, []float64{50, 5, 45}); !ok || got != 2 {
		t.Errorf("ratioOf() = %v, %v; want 2, true", got, ok)
	}
	if _, ok := ratioOf([]float64{1}, []float64{0}); ok {
		t.Error("ratioOf() succeeded with a zero baseline")
	}
}

func TestPercentile(t *testing.T) {
	s := []float64{5, 1, 4, 2, 3}
	for p, want := range map[float64]float64{50: 3, 95: 5, 20: 1, 21: 2} {
		if got := percentile(s, p); got != want {
			t.Errorf("percentile(%v) = %v, want %v", p, got, want)
		}
	}
	if got := percentile(nil, 50); got != 0 {
		t.Errorf("percentile(nil) = %v, want 0", got)
	}
}

// The ranks are those of the tables for the sign test.
func TestMedianInterval(t *testing.T) {
	for n, want := range map[int]*Interval{0: nil, 4: nil, 5: {1, 5}, 7: {1, 7}, 8: {2, 7}, 9: {2, 8}, 11: {3, 9}, 20: {6, 15}} {
		var ranks []float64
		for i := range n {
			ranks = append(ranks, float64(i+1))
		}
		if diff := cmp.Diff(want, medianInterval(ranks)); diff != "" {
			t.Errorf("%d samples (-want +got):\n%s", n, diff)
		}
	}
}
