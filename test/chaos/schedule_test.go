package chaos

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func generateSteps(seed uint64, n int) []Step {
	s := newScheduler(seed, allKinds())
	var out []Step
	for range n {
		out = append(out, s.next())
	}
	return out
}

func TestScheduleIsDeterministic(t *testing.T) {
	n := 3 * len(allKinds())
	first := generateSteps(1, n)
	if d := cmp.Diff(first, generateSteps(1, n)); d != "" {
		t.Errorf("the same seed gave another schedule (-first +second):\n%s", d)
	}
	if cmp.Equal(first, generateSteps(2, n)) {
		t.Error("another seed gave the same schedule")
	}
	times := make(map[string]int)
	for _, s := range first {
		times[s.Fault]++
	}
	for _, name := range Kinds() {
		if times[name] != 3 {
			t.Errorf("%s occurs %d times in %d steps, want 3", name, times[name], n)
		}
	}
}

func TestScheduleReplay(t *testing.T) {
	want := generateSteps(3, 10)
	path := filepath.Join(t.TempDir(), "schedule.jsonl")
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	enc := json.NewEncoder(f)
	for _, s := range want {
		if err := enc.Encode(s); err != nil {
			t.Fatal(err)
		}
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	next, err := newStepSource(Options{Replay: path}, nil)
	if err != nil {
		t.Fatal(err)
	}
	var got []Step
	for s, more := next(); more; s, more = next() {
		got = append(got, s)
	}
	if d := cmp.Diff(want, got); d != "" {
		t.Errorf("replayed (-want +got):\n%s", d)
	}
}

func TestInvalidOptions(t *testing.T) {
	for name, o := range map[string]Options{
		"nothing":       {},
		"no duration":   {Exe: "trivet", Dir: "x"},
		"unknown fault": {Exe: "trivet", Dir: "x", Duration: 1, Faults: []string{"earthquake"}},
	} {
		if err := o.validate(); err == nil {
			t.Errorf("%s: validate() = nil, want an error", name)
		}
	}
	if _, err := Execute(t.Context(), Options{Plant: "moth"}); err == nil {
		t.Error("Execute() accepted an unknown planted bug")
	}
}
