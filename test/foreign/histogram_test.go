//go:build e2e

package foreign

import (
	"fmt"
	"os/exec"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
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
		{"exported", "poll: {map: wait_seconds}", "key: true, histogram: none}\n  - {name: value, type: u64, offset: 0, role: count, aggregate", "not shown as a histogram"},
	} {
		b, err := resolveLatency(t, c.program, c.manifest)
		must(t, err)
		caveats := strings.Join(b.Manifest.Caveats, "")
		if !strings.Contains(string(b.Source), c.column) || !strings.Contains(caveats, c.caveat) || (caveats == "") != (c.caveat == "") {
			t.Errorf("%s: want %q and the caveat %q in\n%s", c.program, c.column, c.caveat, b.Source)
		}
	}
}

const exporterConfig = `
kaddrs: [_stext]
metrics:
  histograms:
    - name: wait_seconds
      bucket_type: exp2
      bucket_max: 10
      bucket_multiplier: 0.000001
      labels:
        - {name: operation, size: 1, padding: 7, decoders: [{name: uint}, {name: static_map, static_map: {1: write}}]}
        - {name: bucket, size: 8, decoders: [{name: uint}]}
  counters:
    - name: calls_total
      labels:
        - {name: function, size: 8, decoders: [{name: ksym}]}
        - {name: address, size: 4, decoders: [{name: inet_ip}]}
        - {name: interface, size: 4, decoders: [{name: ifname}]}
        - {name: command, size: 8, decoders: [{name: string}, {name: regexp, regexps: [^x, '^(\w+)-']}]}
        - {name: error, size: 2, padding: 6, decoders: [{name: uint}, {name: errno}]}
    - name: cpu_total
      labels: [{name: index, size: 4, decoders: [{name: uint}]}, {name: cpu, size: 2, decoders: [{name: uint}]}]
`

func TestExporterConfig(t *testing.T) {
	t.Parallel()
	runtime.LockOSThread() // the thread ends with the test, and so does its affinity
	b, err := resolveLatency(t, "exported", exporterConfig)
	must(t, err)
	again, err := modinfer.Resolve(b, modinfer.Options{})
	must(t, err)
	if string(again.Source) != string(b.Source) {
		t.Errorf("the complete manifest\n%s\nresolves to\n%s", b.Source, again.Source)
	}
	var waits, calls, cpus Rows
	w := start(t, b, waits.Append, calls.Append, cpus.Append)
	var allowed, one unix.CPUSet
	must(t, unix.SchedGetaffinity(0, &allowed))
	last := 1023
	for !allowed.IsSet(last) {
		last--
	}
	one.Set(last)
	must(t, unix.SchedSetaffinity(0, &one))
	trigger(1, 256, 257, 273, 512, 5000)
	stop(t, w)
	waits.Check(t, "count", Row{"operation": "write"}, 6, 6)
	waits.Check(t, "count", Row{"low": 0, "high": 1}, 1, 1)
	waits.Check(t, "count", Row{"low": 129, "high": 256}, 1, 1)
	waits.Check(t, "count", Row{"low": 257, "high": 512}, 3, 3)
	waits.Check(t, "count", Row{"low": 513, "high": nil}, 1, 1)
	waits.Check(t, "sum", nil, 6299, 6299)
	calls.Check(t, "value", Row{"function": regexp.MustCompile(`^[^;]+$`), "address": "10.0.0.1", "interface": "lo", "command": "job", "error": "ENOENT"}, 6, 6)
	cpus.Check(t, "value", Row{"index": 0, "cpu": last}, 6, 6)
}

func TestExporterConfigWithTooFewBuckets(t *testing.T) {
	t.Parallel()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	b, err := resolveLatency(t, "exported", strings.Replace(exporterConfig, "bucket_max: 10", "bucket_max: 8", 1))
	must(t, err)
	var waits, others Rows
	w := start(t, b, waits.Append, others.Append, others.Append)
	trigger(100, 200) // the program adds 300 to key 11
	stop(t, w)
	waits.Check(t, "count", nil, 2, 2)
	wait.Until(t, "the mismatch is reported", func() bool { return warns(w, "bucket_max") })
}

func TestExporterBuckets(t *testing.T) {
	t.Parallel()
	const labels = "labels: [{name: operation, size: 8}, {name: bucket, size: 8, decoders: [{name: uint}]}]"
	for _, c := range []struct {
		settings string
		bucket   uint64
		want     string
	}{
		{"bucket_type: exp2, bucket_max: 9, bucket_multiplier: 0.0000001", 3, "401 to 800 ns, sum 10"},
		{"bucket_type: exp2zero, bucket_max: 9", 0, "0 to 0 s, sum 10"},
		{"bucket_type: exp2zero, bucket_max: 9", 1, "1 to 1 s, sum 10"},
		{"bucket_type: exp2zero, bucket_max: 9", 4, "5 to 8 s, sum 10"},
		{"bucket_type: linear, bucket_max: 20, bucket_multiplier: 0.05", 2, "100 to 149 ms, sum 21"},
		{"bucket_type: fixed, bucket_keys: [5, 20, 100], bucket_multiplier: 0.001", 20, "6 to 20 ms, sum 101"},
		{"bucket_type: exp3", 0, "exp2, exp2zero, linear or fixed"},
	} {
		b, err := resolveLatency(t, "exported", fmt.Sprintf("metrics: {histograms: [{name: wait_seconds, %s, %s}]}", c.settings, labels))
		got := fmt.Sprint(err)
		if err == nil {
			column := b.Manifest.Columns[1]
			low, high := column.Bucket(c.bucket)
			got = fmt.Sprintf("%d to %d %s, sum %d", low, high, column.Unit, column.SumKey)
		}
		if !strings.HasSuffix(got, c.want) {
			t.Errorf("%s: bucket %d is %s, want %s", c.settings, c.bucket, got, c.want)
		}
	}
}
