//go:build e2e

package foreign

import (
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/test/kit/needs"
)

var compileLatency = sync.OnceValues(exec.Command("sh", "-c",
	`clang -O2 -g -target bpfel -I/usr/include/$(uname -m)-linux-gnu -c testdata/latency.bpf.c -o -`).Output)

// resolveLatency selects a program of latency.bpf.c for the calling thread.
func resolveLatency(t *testing.T, program, manifest string) (*modbundle.Bundle, error) {
	t.Helper()
	needs.Programs(t, "clang")
	object, err := compileLatency()
	must(t, err)
	return Resolve(object, modinfer.Overrides{Programs: []string{program}, Manifest: []byte(manifest), Params: params{"thread": literal(unix.Gettid())}})
}

func TestInferredScaleIsCheckedOrMarked(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ program, manifest, column, caveat string }{
		{"rounds_down", "", "unit: us, histogram: log2}", ""},
		{"counts_bits", "", "unit: us, histogram: bitLength}", ""},
		{"tens", "", "unit: ns, histogram: linear, step: 10000}", ""},
		{"odd", "", "unit: guessed, histogram: log2}", "are a guess"},
		{"odd", "columns: [{name: slots, histogram: linear}]", "offset: 0, histogram: linear}", ""},
		{"weighted", "", "aggregate: counter, histogram: none}", "not shown as a histogram"},
		{"weighted", "columns: [{name: slots, histogram: log2}]", "histogram: log2}", "not numbers of events"},
		{
			"exported",
			"poll: {map: wait_seconds}",
			"key: true, histogram: none}\n  - {name: value, type: u64, offset: 0, role: count, aggregate",
			"not shown as a histogram",
		},
	} {
		b, err := resolveLatency(t, c.program, c.manifest)
		must(t, err)
		caveats := strings.Join(b.Manifest.Caveats, "")
		if !strings.Contains(string(b.Source), c.column) || !strings.Contains(caveats, c.caveat) || (caveats == "") != (c.caveat == "") {
			t.Errorf("%s: want %q and the caveat %q in\n%s", c.program, c.column, c.caveat, b.Source)
		}
	}
}

// An object of ebpf_exporter runs without its YAML. Its histograms keep their sum under a key of
// their own, so they stay plain numbers.
func TestExporterObject(t *testing.T) {
	t.Parallel()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	_, err := resolveLatency(t, "exported", "metrics: {histograms: [{name: wait_seconds}]}")
	if err == nil || !strings.Contains(errs.From(err).Hint, "name the object alone") {
		t.Errorf("with the configuration of ebpf_exporter, Resolve() = %v, want a refusal", err)
	}
	b, err := resolveLatency(t, "exported", "")
	must(t, err)
	var rows Rows
	w := start(t, b, rows.Append)
	trigger(257, 273)
	stop(t, w)
	rows.Check(t, "value", Row{"operation": 1, "bucket": 9}, 2, 2)
	rows.Check(t, "value", Row{"operation": 1, "bucket": 11}, 530, 530)
}
