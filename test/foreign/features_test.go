//go:build e2e

package foreign

import (
	"encoding/binary"
	"fmt"
	"maps"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/node/module/ebpf"
	"trivet/node/module/worker"
	"trivet/rowset"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

var compileFeatures = sync.OnceValues(exec.Command("sh", "-c",
	`clang -O2 -g -target bpfel -I/usr/include/$(uname -m)-linux-gnu -c testdata/features.bpf.c -o -`).Output)

func compile(t *testing.T, source string) []byte {
	t.Helper()
	needs.Programs(t, "clang")
	cmd := exec.CommandContext(t.Context(), "clang", "-O2", "-g", "-std=gnu89", "-target", "bpfel", "-xc", "-c", "-", "-o", "-")
	cmd.Stdin = strings.NewReader(source)
	object, err := cmd.Output()
	must(t, err)
	return object
}

func featuresObject(t *testing.T) []byte {
	t.Helper()
	needs.Programs(t, "clang")
	object, err := compileFeatures()
	must(t, err)
	return object
}

// startFeature runs programs of features.bpf.c for the calling goroutine.
func startFeature(t *testing.T, programs string, o modinfer.Overrides) (*worker.Worker, *Rows) {
	t.Helper()
	t.Parallel()
	runtime.LockOSThread()
	t.Cleanup(runtime.UnlockOSThread)
	all := params{"thread": literal(unix.Gettid()), "syscall": literal(unix.SYS_GETSID)}
	maps.Copy(all, o.Params)
	o.Params, o.Programs = all, strings.Fields(programs)
	b, err := Resolve(featuresObject(t), o)
	must(t, err)
	rows := new(Rows)
	return start(t, b, rows.Append), rows
}

func trigger(values ...int) {
	for _, n := range values {
		_, _ = unix.Getsid(n)
	}
}

func warns(w *worker.Worker, text string) bool {
	return strings.Contains(fmt.Sprint(w.Warnings()), text)
}

func TestLayoutFromDWARF(t *testing.T) {
	w, rows := startFeature(t, "layout", modinfer.Overrides{Params: params{"color": "green", "label": "abc", "pair": "-3,0x10"}})
	trigger(0, 1, 2, 3)
	if c := stop(t, w); c.Produced != 4 || c.Filtered != 2 || !c.LossUnknown {
		t.Errorf("Counters() = %+v, want 4 events, 2 filtered, and unknown losses", c)
	}
	rows.Check(t, "", Row{
		"ok": true, "big": uint64(0xffff888000000001), "proc_pid": self, "proc_uid": 7, "small": -2, "wide": 0x40000001,
		"color": "GREEN", "port": 80, "saddr": "10.0.0.1", "word": 0x102, "byte": 2, "pair": "[-3,16]",
		"field_node": "abc", "names_0": "a", "names_1": "bc", "ratio": 0.5,
	}, 2, 2)
}

func TestColumnsAreMatchedByName(t *testing.T) {
	manifest := "struct: layout\ncolumns: [{name: uid, field: proc.uid}, {name: proc_pid, type: u32}, {name: small, nullIf: -2}]"
	w, rows := startFeature(t, "layout numbers", modinfer.Overrides{Manifest: []byte(manifest)})
	trigger(0)
	if c := stop(t, w); c.Filtered != 1 {
		t.Errorf("Counters() = %+v, want the event of the other type filtered", c)
	}
	rows.Check(t, "", Row{"uid": 7, "proc_pid": self, "small": nil}, 1, 1)
}

func TestPerfLossesAreCounted(t *testing.T) {
	w, rows := startFeature(t, "burst", modinfer.Overrides{MapSizes: map[string]uint32{"perf": 4096}})
	var events uint64
	wait.Until(t, "the buffer has wrapped and overflowed", func() bool {
		trigger(0)
		events += 100
		return w.Counters().Processed > 10 && w.Counters().Dropped > 0
	})
	c := stop(t, w)
	if c.Produced != events || c.LossUnknown {
		t.Errorf("Counters() = %+v, want exactly %d events", c, events)
	}
	rows.Check(t, "", Row{"n": 0, "text": "intact"}, c.Processed, c.Processed)
}

func TestHistogramReportsIncrements(t *testing.T) {
	w, rows := startFeature(t, "histogram", modinfer.Overrides{Interval: 100 * time.Millisecond})
	trigger(0, 1, 5)
	wait.Until(t, "the map is polled", func() bool { return rows.Sum("count", nil) == 3 })
	trigger(7, 1000)
	stop(t, w)
	rows.Check(t, "count", Row{"low": 0, "high": 1}, 2, 2)
	rows.Check(t, "count", Row{"low": 4, "high": 7}, 2, 2)
	rows.Check(t, "count", Row{"low": 8, "high": nil}, 1, 1)
	rows.Check(t, "calls", nil, 5, 5)
	rows.Check(t, "", Row{"level": -5}, 1, 2)
}

func TestFullMapIsReportedAndEmptied(t *testing.T) {
	w, rows := startFeature(t, "keys", modinfer.Overrides{Interval: 100 * time.Millisecond})
	var rounds uint64
	wait.Until(t, "the map is reported full", func() bool {
		trigger(1, 2, 3, 4)
		rounds++
		return warns(w, "map tiny has been full")
	})
	wait.Until(t, "a new key fits", func() bool { trigger(5); return rows.Sum("value", Row{"key": 5}) > 0 })
	trigger(1)
	stop(t, w)
	rows.Check(t, "value", Row{"key": 1}, rounds+1, rounds+1)
}

func TestTwinsCountOnce(t *testing.T) {
	for warning, manifest := range map[string]string{
		"skipped program missing": "programs: [{name: raw}, {name: typed}, {name: missing, optional: true}]",
		"using program raw":       "programs: [{name: typed, target: no_such_event}, {name: raw, fallbackFor: typed}]",
	} {
		t.Run(warning, func(t *testing.T) {
			w, rows := startFeature(t, "", modinfer.Overrides{Manifest: []byte(manifest)})
			trigger(0, 0, 0)
			wait.Until(t, warning, func() bool { return warns(w, warning) })
			stop(t, w)
			rows.Check(t, "value", nil, 3, 3)
		})
	}
}

func TestSkippedProgramsThatOutputNeeds(t *testing.T) {
	t.Parallel()
	needs.Root(t)
	const absent = ", attach: tracepoint, target: no/such_event, optional: true}]\n"
	const counters = `int a, b;
		__attribute__((section("raw_tp/sys_enter"))) int first(void *c) { return a++; }
		__attribute__((section("tp"))) int second(void *c) { return b++; }`
	for _, c := range []struct {
		object         []byte
		manifest, want string
	}{
		{featuresObject(t), "programs: [{name: needs_entry}, {name: histogram" + absent + "poll: {map: tiny}", "(histogram): output tiny stays empty"},
		{featuresObject(t), "programs: [{name: prefers_entry}, {name: histogram" + absent + "poll: {map: tiny}", "<nil>"},
		{compile(t, counters), "programs: [{name: first}, {name: second" + absent + "poll: {variables: [a, b]}", "(second): output b stays empty"},
	} {
		b, err := Resolve(c.object, modinfer.Overrides{Manifest: []byte(c.manifest)})
		must(t, err)
		p, err := ebpf.NewLoader().Load(b)
		must(t, err)
		if err := p.CheckTargets(); !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%q: CheckTargets() = %v, want %s", c.manifest, err, c.want)
		}
		must(t, p.Close())
	}
}

func TestUndefinedFunction(t *testing.T) {
	t.Parallel()
	object := compile(t, `int n; __attribute__((section("raw_tp/sys_enter"))) int p(void *c) { return n += new_macro(); }`)
	if _, err := Resolve(object, modinfer.Overrides{}); !strings.Contains(fmt.Sprint(err), "calls new_macro") {
		t.Errorf("Resolve() = %v, want the name of the function", err)
	}
}

func TestFlexibleArrayInFixedEvent(t *testing.T) {
	w, rows := startFeature(t, "message", modinfer.Overrides{})
	trigger(7)
	stop(t, w)
	rows.Check(t, "", Row{"n": 7, "text": "abc"}, 1, 1)
}

func TestUncombinedPerCPUField(t *testing.T) {
	t.Parallel()
	object := compile(t, `struct stats { long calls, flags; };
		struct { int (*type)[6] /* PERCPU_ARRAY */, (*max_entries)[1], *key; struct stats *value; } m __attribute__((section(".maps")));
		static void *(*lookup)(void *, void *) = (void *)1;
		__attribute__((section("raw_tp/sys_enter"))) int p(long *c) {
			int key = 0;
			struct stats *s = lookup(&m, &key);
			if (s) s->calls++, s->flags |= c[1];
			return 0;
		}`)
	var warnings string
	b := &modbundle.Bundle{Objects: map[string][]byte{modbundle.AnyArchitecture: object}}
	_, err := modinfer.Infer(b, modinfer.Options{Warn: func(text string) { warnings += text }})
	must(t, err)
	if !strings.Contains(warnings, "one CPU's value of flags;") {
		t.Errorf("warnings = %q, want one about flags only", warnings)
	}
}

func TestInferredAggregatesAndUnits(t *testing.T) {
	t.Parallel()
	const prelude = `typedef unsigned long u64;
		struct stats { struct { u64 packets; } side[2]; u64 grid[2][2], visits, total; };
		struct { int (*type)[2] /* ARRAY */, (*max_entries)[1], *key; struct stats *value; } m __attribute__((section(".maps")));
		static void *(*lookup)(void *, void *) = (void *)1;
		static u64 (*now)(void) = (void *)5;
		static long (*loop)(int, void *, void *, long) = (void *)181;
		static long visit(int i, struct stats **s) { return (*s)->visits++ & 0; }
		__attribute__((section("raw_tp/sys_enter"))) int p(u64 *c) {
			int key = 0;
			struct stats *s = lookup(&m, &key);
			if (s) { %s; }
			return 0;
		}`
	for _, c := range [][3]string{
		{"s->side[c[0] & 1].packets++", "side_1_packets", "counter"},
		{"s->side[0].packets++", "side_1_packets", ""},
		{"s->grid[c[0] & 1][c[1] & 1]++", "grid_1", "counter"},
		{"loop(3, visit, &s, 0)", "visits", "counter"},
		{"s->total += (now() - c[0]) / 1000", "total", "counter us"},
		{"s->total += (now() - c[0]) / 1024", "total", "counter"},
		{"s->total = c[1] / (now() - c[0])", "total", ""},
	} {
		b, err := Resolve(compile(t, fmt.Sprintf(prelude, c[0])), modinfer.Overrides{})
		must(t, err)
		column := b.Manifest.Columns[b.Manifest.ColumnIndex(c[1])]
		if got := strings.TrimSpace(fmt.Sprintf("%s %s", column.Aggregate, column.Unit)); got != c[2] {
			t.Errorf("%s: column %s is %q, want %q", c[0], c[1], got, c[2])
		}
	}
}

func TestDirectionInTarget(t *testing.T) {
	t.Parallel()
	b, err := Resolve(featuresObject(t), modinfer.Overrides{Programs: []string{"classifier"}, Targets: []string{"a:ingress", "b:egress"}, Privileged: true})
	must(t, err)
	for _, want := range []string{"attach: tcxIngress, target: a}", "attach: tcxEgress, target: b}"} {
		if !strings.Contains(string(b.Source), want) {
			t.Errorf("the manifest lacks %q:\n%s", want, b.Source)
		}
	}
}

func TestEachOutputIsATable(t *testing.T) {
	t.Parallel()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	b, err := Resolve(featuresObject(t), modinfer.Overrides{
		Params: params{"thread": literal(unix.Gettid())}, Programs: []string{"numbers", "burst", "histogram", "keys"},
	})
	must(t, err)
	tables := make(map[string]*Rows)
	var sinks []func(rowset.Block)
	for _, m := range b.Manifest.Split() {
		rows := new(Rows)
		tables[strings.TrimPrefix(m.Name, b.Manifest.Name)], sinks = rows, append(sinks, rows.Append)
	}
	w := start(t, b, sinks...)
	trigger(2, 2, 3)
	wait.Until(t, "both buffers were read", func() bool { return tables["_ring"].Sum("", nil) == 3 && tables["_perf"].Sum("", nil) == 300 })
	stop(t, w)
	tables["_ring"].Check(t, "", Row{"n": 2, "twice": 4}, 2, 2)
	tables["_perf"].Check(t, "", Row{"text": "intact"}, 300, 300)
	tables["_table"].Check(t, "count", Row{"low": 2}, 3, 3)
	tables["_tiny"].Check(t, "value", Row{"key": 2}, 2, 2)
}

func TestIteratorOutput(t *testing.T) {
	w, rows := startFeature(t, "tasks", modinfer.Overrides{})
	wait.Until(t, "the iterator has run", func() bool { return rows.Sum("", Row{"n": 1, "twice": 2}) > 0 })
	stop(t, w)
}

func TestSocketFilter(t *testing.T) {
	w, rows := startFeature(t, "packets", modinfer.Overrides{Targets: []string{"lo"}})
	exchange(t)
	stop(t, w)
	rows.Check(t, "value", Row{"key": 1}, 20, unbounded)
}

func TestInferenceErrors(t *testing.T) {
	t.Parallel()
	const layout = "programs: [{name: layout}]\n"
	const exit = "columns: [{name: times, type: 'u64[2]'}, {name: tid, type: u32}, {name: pid, type: u32}"
	for _, c := range []struct{ object, manifest, want string }{
		{"", "columns: [{name: ok}]", "several outputs: perf; ring; tasks"},
		{"", layout + "tables: [{name: ring}, {name: again, events: ring}]", "same name or source"},
		{"", layout + "tables: [{name: Ring, events: ring}]", "want lowercase"},
		{"", "programs: [{name: layout}, {name: numbers}]", "number (16 bytes), layout ("},
		{"", "programs: [{name: nope}]", "has burst, classifier, histogram"},
		{"", "programs: [{name: scalar}]\nevents: ring", "no struct fits"},
		{"", "params: {nope: 1}", "thread, syscall, color, label, pair"},
		{"", "params: {thread: -1}", "from 0 to 4294967295"},
		{"", "params: {pair: [1, 40000]}", "from -32768 to 32767"},
		{"", "params: {pair: [1, 2, 3]}", "at most 2 elements"},
		{"", "params: {label: abcd}", "at most 3 bytes"},
		{"", "params: {color: blue}", "RED, GREEN, UNSET"},
		{"", layout + "struct: number", "number has 16 bytes"},
		{"", layout + "maps: {ring: {entries: 5000}}", "power of two"},
		{"", layout + "columns: [{name: big, type: u32}]", "the field is u64"},
		{"", layout + "columns: [{name: big, offset: 8}]", "the field is at 1"},
		{"", layout + "columns: [{name: nope, type: u8}]", "it has ok, big"},
		{"", layout + "columns: [{name: Pod, field: big}]", "reserved"},
		{"exitsnoop", exit + "]", "describe 24 bytes, but the events have 56"},
		{"exitsnoop", exit + ", {name: rest, type: 'bytes[28]'}]", "opposite order"},
		{"cilium-xdp", "", "INTERFACE"},
		{"cilium-cgroup_skb", "", "--privileged"},
		{"cilium-uretprobe", "", "BINARY:FUNCTION"},
		{"llcstat", "", "different perf events"},
	} {
		object := featuresObject(t)
		if c.object != "" {
			object = Object(t, c.object)
		}
		_, err := Resolve(object, modinfer.Overrides{Manifest: []byte(c.manifest)})
		if err == nil || !strings.Contains(err.Error()+errs.From(err).Hint, c.want) {
			t.Errorf("%s %q: error = %v, want %q", c.object, c.manifest, err, c.want)
		}
	}
}

// TestInferredManifests covers properties of objects that most kernels cannot run.
func TestInferredManifests(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{
		"cilium-fentry": "{name: sport, type: be16",
		"biolatency":    "unit: us, histogram: log2",
		"runqlen":       "unit: guessed, histogram: linear",
		"biosnoop":      "{name: comm, type: 'text[8]', offset: 0}",
		"tcplife":       "{name: tx_b, type: u64, offset: 56}",
		"tcptop":        "{name: saddr, type: ip, offset: 0, key: true, family: family}",
		"solisten":      "attach: kprobe, target: inet_listen, optional: true, fallbackFor: inet_listen_fexit",
	} {
		b, err := Resolve(Object(t, name), modinfer.Overrides{})
		must(t, err)
		if !strings.Contains(string(b.Source), want) {
			t.Errorf("the manifest of %s lacks %q:\n%s", name, want, b.Source)
		}
	}
}

// FuzzResolve overwrites a word of a valid object, which reaches deeper than
// arbitrary input does.
func FuzzResolve(f *testing.F) {
	needs.Programs(f, "clang")
	valid, err := compileFeatures()
	if err != nil {
		f.Fatal(err)
	}
	for at := 0; at < len(valid); at += len(valid) / 40 {
		f.Add(uint(at), uint32(at)*0x01010101)
	}
	f.Fuzz(func(t *testing.T, at uint, word uint32) {
		object := slices.Clone(valid)
		binary.LittleEndian.PutUint32(object[at%uint(len(object)-4):], word)
		for _, program := range []string{"layout", "histogram"} {
			if _, err := Resolve(object, modinfer.Overrides{Programs: []string{program}}); err != nil && errs.Reason(err) == "" {
				t.Errorf("Resolve() = %v, want an error with a reason", err)
			}
		}
	})
}
