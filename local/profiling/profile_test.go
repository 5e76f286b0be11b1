package profiling_test

import (
	"fmt"
	"strings"
	"testing"

	"trivet/internal/rows/stackprof"
	"trivet/local/profiling"
)

func TestAdviceOnSymbols(t *testing.T) {
	for stack, want := range map[string]bool{
		"main;app+0x11b0":                true,
		"[unknown]":                      false,
		"libc.so.6+0x27180;main":         false,
		"add (app.py);python3.11+0x11b0": false,
	} {
		p := new(stackprof.Profile)
		caller, _, _ := strings.Cut(stack, ";")
		if err := p.Add(stackprof.Sample{Site: stackprof.Site{User: stack, Caller: caller}, Count: 100}); err != nil {
			t.Fatal(err)
		}
		r := &profiling.Recording{Quality: p.Quality(), Functions: p.Functions()}
		if advice := fmt.Sprint(r.Advice()); strings.Contains(advice, "debug symbols") != want {
			t.Errorf("advice for %s: %s", stack, advice)
		}
	}
}
