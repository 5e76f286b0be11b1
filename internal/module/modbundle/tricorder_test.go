package modbundle

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"testing/fstest"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
	"trivet/proto/tricorder/moduletype"
	"trivet/proto/tricorder/modulewasm"
)

// tricorderJSON follows the Tricorder CLI's format: numeric enums and no inline
// code.
const tricorderJSON = `{
  "name": "count_packets",
  "wasm": {"code": "", "fn_name": "rows", "output_schema": {"name": "", "fields": [{"name": "data", "type": 5}]}},
  "ebpf": {"code": "", "perf_buffer_name": "events", "probes": [
    {"type": 0, "target": "ip_rcv", "entry": "count", "return": ""},
    {"type": 5, "target": "", "entry": "tick", "return": "", "sample_period_nanos": 100000000}
  ]}
}`

func tricorderFiles() fstest.MapFS {
	return fstest.MapFS{
		TricorderSource: {Data: []byte(tricorderJSON)},
		"packets.bcc":   {Data: []byte("int count(struct pt_regs *ctx) { return 0; }")},
		"rows.wasm":     {Data: []byte("\x00asm\x01")},
		"rows.c":        {Data: []byte("void rows() {}")},
	}
}

func TestFromTricorder(t *testing.T) {
	t.Parallel()
	want := &module.Module{
		Name: "count_packets",
		Ebpf: &moduleebpf.Program{
			Code: "int count(struct pt_regs *ctx) { return 0; }", PerfBufferName: "events",
			Probes: []*moduleebpf.ProbeSpec{
				{Type: moduleebpf.ProbeSpec_KPROBE, Target: "ip_rcv", Entry: "count"},
				{Type: moduleebpf.ProbeSpec_SAMPLE_PROBE, Entry: "tick", SamplePeriodNanos: 100_000_000},
			},
		},
		Wasm: &modulewasm.Program{
			Fmt: moduletype.Format_BINARY, Code: []byte("\x00asm\x01"), FnName: "rows",
			OutputSchema: &moduletype.Schema{Fields: []*moduletype.DataField{{Name: "data", Type: moduletype.DataField_JSONB}}},
		},
	}
	b, err := FromTricorder(tricorderFiles(), TricorderSource)
	if err != nil {
		t.Fatal(err)
	}
	raw := pack(t, b)
	if b, err = Open(raw); err != nil {
		t.Fatal(err)
	}
	if !proto.Equal(b.TricorderModule(), want) || b.Manifest.Name != "count-packets" || len(b.Objects) != 0 {
		t.Errorf("module = %v with name %q, want %v", b.TricorderModule(), b.Manifest.Name, want)
	}
	if exact, err := proto.Marshal(want); err != nil || !bytes.Equal(exact, b.Tricorder) {
		t.Errorf("encoded module differs from proto.Marshal (error: %v)", err)
	}

	// With a manifest and an object, trivet nodes reuse the Tricorder guest.
	both := tricorderFiles()
	both[ManifestFile] = &fstest.MapFile{Data: []byte(strings.Split(manifest, "columns:")[0] +
		"wasmFunction: rows\ncolumns:\n  - {name: data, type: \"text[100]\"}\n")}
	both["program.any.o"] = &fstest.MapFile{Data: []byte("\x7fELF")}
	if b, err = ReadFiles(both); err != nil {
		t.Fatal(err)
	}
	if b, err = Open(pack(t, b)); err != nil {
		t.Fatal(err)
	}
	if string(b.Guest()) != "\x00asm\x01" || b.Wasm != nil || b.Manifest.Name != "exec-snoop" || !proto.Equal(b.TricorderModule(), want) {
		t.Errorf("ReadFiles() = %+v, want a bundle for both kinds of agent", b)
	}
}

func TestFromTricorderErrors(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, want string
		change     func(fstest.MapFS)
	}{
		{"invalid JSON", "read Tricorder module", func(f fstest.MapFS) { f[TricorderSource].Data = []byte("name: x") }},
		{"no probes", "missing ebpf", func(f fstest.MapFS) { f[TricorderSource].Data = []byte(`{"name": "x"}`) }},
		{"no source", "no inline code", func(f fstest.MapFS) { delete(f, "packets.bcc"); delete(f, "rows.c") }},
		{"two programs", "only one", func(f fstest.MapFS) { f["other.wasm"] = f["rows.wasm"] }},
		{"invalid name", "invalid module name", func(f fstest.MapFS) {
			f[TricorderSource].Data = []byte(strings.Replace(tricorderJSON, "count_packets", "../x", 1))
		}},
		{"binary source", "UTF-8", func(f fstest.MapFS) { f["packets.bcc"].Data = []byte("\xff\xff") }},
	} {
		files := tricorderFiles()
		c.change(files)
		_, err := FromTricorder(files, TricorderSource)
		if errs.Reason(err) != "INVALID_ARGUMENT" || !strings.Contains(err.Error()+errs.From(err).Hint, c.want) {
			t.Errorf("%s: error = %v, want it to contain %q", c.name, err, c.want)
		}
	}
}

func TestOpenRejectsInvalidTricorderModules(t *testing.T) {
	t.Parallel()
	var probes []byte
	for range maxManifest {
		probes = protowire.AppendBytes(protowire.AppendTag(probes, 5, protowire.BytesType), nil)
	}
	good := protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), "x")
	for _, c := range []struct {
		name, want string
		message    []byte
	}{
		{"many probes", "of metadata", protowire.AppendBytes(protowire.AppendTag(good, 2, protowire.BytesType), probes)},
		{"invalid protobuf", "cannot parse", []byte("\xff\xff\xff")},
		{"duplicate field", "canonical", append(good, good...)},
	} {
		raw, err := (&Bundle{Tricorder: c.message}).write()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := Open(raw); errs.Reason(err) != "INVALID_ARGUMENT" || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: error = %v, want it to contain %q", c.name, err, c.want)
		}
	}
}

func TestUpstreamModule(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", maxName)
	for _, tt := range []struct{ old, new, want string }{
		{want: "table tricorder_module_count_packets"},
		{`"name": ""`, `"name": "Packets"`, "table packets"},
		{"count_packets", long, "table tricorder_module_" + long[:37] + "_"},
		{`"name": ""`, `"name": "t; DROP TABLE t"`, "need names of"},
		{`"name": "data"`, `"name": ""`, "need names of"},
		{`"type": 5}`, `"type": 2}`, "table tricorder_module_count_packets"},
		{`"type": 5}`, `"type": 7}`, "no column type 7"},
		{`"type": 5}`, `"type": 5}, {"name": "more", "type": 5}`, "has 2 fields"},
		{`"output_schema"`, `"unknown"`, "has 0 fields"},
		{`"wasm":`, `"unknown":`, "compiled to WebAssembly"},
		{`"wasm":`, `"wasm_output_encoding": 1, "wasm":`, "TLV"},
		{`"fn_name": "rows"`, `"fn_name": "typo"`, `"typo", which the guest does not export`},
		{`"type": 0`, `"type": 4`, "cannot attach XDP"},
		{`"type": 0`, `"type": 6`, "cannot attach USDT"},
		{`"entry": "count"`, `"entry": ""`, "entry or return function"},
		{"100000000", "0", "sample_period_nanos"},
		{`"events"`, `""`, "perf_buffer_name"},
		{`"probes"`, `"unknown"`, "ebpf.probes"},
	} {
		files := tricorderFiles()
		files[TricorderSource].Data = []byte(strings.Replace(tricorderJSON, tt.old, tt.new, 1))
		files["rows.wasm"].Data = []byte("\x00asm rows\x00" + strings.Join(upstreamExports, "\x00") + "\x00")
		b, err := FromTricorder(files, TricorderSource)
		if err != nil {
			t.Fatal(err)
		}
		m, err := b.UpstreamModule()
		table := m.GetWasm().GetOutputSchema().GetName()
		if got := fmt.Sprint("table ", table, " ", err); !strings.Contains(got, tt.want) || len(table) > maxSQLName {
			t.Errorf("with %s: got %s, want %s", tt.new, got, tt.want)
		}
	}
}
