package rowprint

import (
	"bytes"
	"errors"
	"io"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/pprof/profile"

	"trivet/internal/output/render"
	"trivet/internal/rows/stackprof"
	"trivet/rowset"
	_ "trivet/test/kit/strict"
)

// block encodes values. Each column has the form name:type[:role[:unit]].
func block(columns string, values ...any) (b rowset.Block) {
	for c := range strings.FieldsSeq(columns) {
		f := strings.Split(c+"::", ":")
		b.Columns = append(b.Columns, rowset.Column{Name: f[0], Type: rowset.Type(f[1]), Role: rowset.Role(f[2]), Unit: f[3]})
	}
	for _, v := range values {
		switch v := v.(type) {
		case int:
			b.Data = rowset.AppendNumber(b.Data, uint64(v))
		case float64:
			b.Data = rowset.AppendNumber(b.Data, math.Float64bits(v))
		case string:
			b.Data = rowset.AppendBytes(b.Data, v)
		default:
			b.Data = rowset.AppendNull(b.Data)
		}
	}
	b.Len = len(values) / len(b.Columns)
	return b
}

// printBlocks prints each block as coming from the node whose name is the letter at
// the same position, if any.
func printBlocks(w io.Writer, format render.Format, o Options, nodes string, blocks ...rowset.Block) error {
	p, err := New(&render.Printer{Out: w, Err: io.Discard, Format: format, Width: 1}, o)
	if err != nil {
		return err
	}
	for i, b := range blocks {
		_ = p.Write(nodes[min(i, len(nodes)):min(i+1, len(nodes))], b) // Close repeats the error
	}
	return p.Close()
}

func expect(t *testing.T, want string, format render.Format, o Options, nodes string, blocks ...rowset.Block) {
	t.Helper()
	var out strings.Builder
	if err := printBlocks(&out, format, o, nodes, blocks...); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, out.String()); diff != "" {
		t.Errorf("%s (-want +got):\n%s", format, diff)
	}
	r, closed := io.Pipe()
	r.Close()
	if err := printBlocks(closed, format, o, nodes, blocks...); !errors.Is(err, io.ErrClosedPipe) {
		t.Errorf("%s to a closed pipe: %v", format, err)
	}
}

func TestValues(t *testing.T) {
	for _, tt := range []struct {
		kind       string
		value      any
		cell, json string
	}{
		{"uint", -1, "18446744073709551615", "18446744073709551615"},
		{"int", -1, "-1", "-1"},
		{"bool", 1, "true", "true"},
		{"float", 1234567.5, "1234567.5", "1234567.5"},
		{"float", math.NaN(), "NaN", `"NaN"`},
		{"float", math.Inf(-1), "-Inf", `"-Inf"`},
		{"time", 1, "1970-01-01T00:00:00.000000001Z", `"1970-01-01T00:00:00.000000001Z"`},
		{"duration", 1000000001, "1.000000001s", "1000000001"},
		{"ip", "\x7f\x00\x00\x01", "127.0.0.1", `"127.0.0.1"`},
		{"bytes", "\x00\xff", "00ff", `"00ff"`},
		{"text", nil, "-", "null"},
		{"text", "-", `\-`, `"-"`},
		{"text", "", `""`, `""`},
		{"text", "\u009b\xff", `\u009b\xff`, `"\u009b\ufffdff"`},
		{"json", "[1,\n\"\u202e\"]", `[1,\n"\u202e"]`, `[1,"\u202e"]`},
		{"json", `1,"pod":2`, `1,"pod":2`, `"1,\"pod\":2"`},
	} {
		b := block("v:"+tt.kind, tt.value)
		expect(t, "V\n"+tt.cell+"\n", render.Table, Options{}, "", b)
		expect(t, `{"v":`+tt.json+"}\n", render.JSONL, Options{}, "", b)
	}
}

func TestDocuments(t *testing.T) {
	a, b := block("v:uint v:text", -1, "x"), block("v:text v:int", "é", 2)
	expect(t, "V                     V\né                     2\n18446744073709551615  x\n", render.Table, Options{}, "", b, a)
	expect(t, "items:\n- v: 18446744073709551615\n  v_2: x\n- v: é\n  v_2: 2\n", render.YAML, Options{}, "", a, b)
	expect(t, "{\n  \"items\": [\n    {\"v\":1},\n    {\"v\":2}\n  ]\n}\n", render.JSON, Options{MaxRows: 2}, "", block("v:int", 1, 2, 3), a)
	expect(t, "{\n  \"items\": []\n}\n", render.JSON, Options{}, "")
	expect(t, "NODE  OLD\na     1\n\nNODE  NEW\nb     2\n", render.Table, Options{}, "ab", block("old:int", 1), block("new:int", 2))
}

const buckets = "disk:text:key low:duration:low high:duration:high n:uint:count"

func TestHistograms(t *testing.T) {
	a, b := block(buckets, "sdb", 0, 999, 1, "sda", 1000, 1999, 4), block(buckets, "sda", 8000, nil, 1, "sda", 1000, 1999, 6)
	expect(t, `disk=sda  total=11
[1µs, 2µs)  10 |██████████|
[2µs, 8µs)   0 |          |
[8µs, ∞)     1 |█         |

disk=sdb  total=1
[0s, 1µs)  1 |██████████|
`, render.Table, Options{Histograms: true}, "ab", a, b)
	expect(t, `{"node":"b","unit":"ns","total":7,"buckets":[{"low":1000,"high":1999,"count":6},{"low":8000,"high":null,"count":1}]}`+"\n",
		render.JSONL, Options{By: []string{"node"}}, "ab", block(buckets), b)
	expect(t, "total=1\n[524µs, 1.05ms)  1 |██████████|\n", render.Table, Options{Histograms: true}, "",
		block("pid:uint:pid low:uint:low:ns high:uint:high n:uint:count", nil, 1<<19, 1<<20-1, 1))
	expect(t, "total=2\n[0, 2) bytes  2 |██████████|\n\ntotal=1\n[0s, 2ns)  1 |██████████|\n", render.Table, Options{By: []string{}}, "",
		block("low:uint:low:bytes high:uint:high n:uint:count", 0, 1, 2), block(buckets, "sda", 0, 1, 1))
}

func TestTopListAppearsWhileRunning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		p, err := New(&render.Printer{Out: w, Err: io.Discard}, Options{Live: true})
		const columns = "k:uint:key n:uint:count"
		if err := errors.Join(err, p.Write("", block(columns, 1, 9, 2, 5)), p.Write("", block(columns, 3, 10))); err != nil {
			t.Fatal(err)
		}
		buf := make([]byte, 100)
		n, err := r.Read(buf)
		if want := "K        N\n3        10\n1        9\n2        5\n"; string(buf[:n]) != want || errors.Join(err, p.Close()) != nil {
			t.Errorf("output = %q, %v; want %q", buf[:n], err, want)
		}
	})
}

func TestProfile(t *testing.T) {
	a := block("command:text pod:text u:stack:userStack:100Hz k:stack:kernelStack:100Hz",
		"web", "web-1", "main;read", "read", "web", "web-1", "main;read", "read", "a;b\n", nil, nil, nil)
	b := block("comm:text u:stack:userStack:50Hz k:stack:kernelStack:50Hz n:uint:count", "web", "main;read", "read", 3)
	var folded, data bytes.Buffer
	save := func(p *stackprof.Profile) error { return errors.Join(p.WriteFolded(&folded), p.WritePprof(&data)) }
	err := printBlocks(io.Discard, render.Table, Options{SaveProfile: save}, "ab", a, b)
	if want := "a\\x3bb\\n;[no stack] 1\nweb;main;read;read_[k] 5\n"; err != nil || folded.String() != want {
		t.Errorf("folded stacks = %q, %v; want %q", &folded, err, want)
	}
	p, err := profile.Parse(&data)
	if err != nil {
		t.Fatal(err)
	}
	const ms = int64(time.Millisecond)
	s := p.Sample[0]
	if diff := cmp.Diff(
		[]any{20 * ms, []int64{2, 20 * ms}, []int64{3, 60 * ms}, "read_[k]", map[string][]string{"node": {"a"}, "pod": {"web-1"}, "command": {"web"}}},
		[]any{p.Period, s.Value, p.Sample[2].Value, s.Location[0].Line[0].Function.Name, s.Label}); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func TestInapplicableOptions(t *testing.T) {
	for _, o := range []Options{{SaveProfile: func(*stackprof.Profile) error { return nil }}, {By: []string{"nosuch"}}} {
		if err := printBlocks(io.Discard, render.Table, o, "", block(buckets, "sda", 0, 1, 1)); render.ExitCode(err) != render.ExitUsage {
			t.Errorf("%+v: %v, want a usage error", o, err)
		}
	}
}

const eventRows = 1000

// eventWriter returns a function that prints eventRows typical rows.
func eventWriter(t testing.TB, format render.Format) func() {
	var values []any
	for i := range eventRows {
		values = append(values, 1e18+i*1000, 5e6+i, 28163, 1000, "trivet-bench", nil, nil, nil, nil)
	}
	b := block("time:time seq:uint pid:uint uid:uint command:text namespace:text pod:text container:text workload:text", values...)
	p, err := New(&render.Printer{Out: io.Discard, Format: format}, Options{Live: true})
	return func() {
		if err := errors.Join(err, p.Write("", b)); err != nil {
			t.Fatal(err)
		}
	}
}

func TestNoAllocationPerRow(t *testing.T) {
	for _, format := range []render.Format{render.Table, render.JSONL} {
		if n := testing.AllocsPerRun(5, eventWriter(t, format)); n > 20 {
			t.Errorf("%s: %v allocations for %d rows", format, n, eventRows)
		}
	}
}

func BenchmarkWrite(b *testing.B) {
	for _, format := range []render.Format{render.Table, render.JSONL} {
		b.Run(format.String(), func(b *testing.B) {
			write := eventWriter(b, format)
			for b.Loop() {
				write()
			}
			b.ReportMetric(float64(b.Elapsed())/float64(b.N*eventRows), "ns/row")
		})
	}
}
