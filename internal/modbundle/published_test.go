package modbundle

import (
	"bytes"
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

// publishedJSON is written as the published command line wants it: numbers for enums, no code.
const publishedJSON = `{
  "name": "count_packets",
  "wasm": {"code": "", "fn_name": "rows", "output_schema": {"name": "", "fields": [{"name": "data", "type": 5}]}},
  "ebpf": {"code": "", "perf_buffer_name": "events", "probes": [
    {"type": 0, "target": "ip_rcv", "entry": "count", "return": ""},
    {"type": 5, "target": "", "entry": "tick", "return": "", "sample_period_nanos": 100000000}
  ]}
}`

func published() fstest.MapFS {
	return fstest.MapFS{
		TricorderSource: {Data: []byte(publishedJSON)},
		"packets.bcc":   {Data: []byte("int count(struct pt_regs *ctx) { return 0; }")},
		"rows.wasm":     {Data: []byte("\x00asm\x01")},
		"rows.c":        {Data: []byte("void rows() {}")},
	}
}

func TestPublishedModulesAreTakenAsTheyAre(t *testing.T) {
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
	b, err := FromTricorder(published(), TricorderSource)
	if err != nil {
		t.Fatal(err)
	}
	raw := pack(t, b)
	if b, err = Open(raw); err != nil {
		t.Fatal(err)
	}
	if !proto.Equal(b.TricorderModule(), want) || b.Manifest.Name != "count-packets" || len(b.Objects) != 0 {
		t.Errorf("it is %v as %q, want %v", b.TricorderModule(), b.Manifest.Name, want)
	}
	if exact, err := proto.Marshal(want); err != nil || !bytes.Equal(exact, b.Tricorder) {
		t.Errorf("other bytes, %v", err)
	}

	// With a program that our nodes can load, its WebAssembly half serves them too.
	both := published()
	both[ManifestFile] = &fstest.MapFile{Data: []byte(strings.Split(manifest, "columns:")[0] +
		"wasmFunction: rows\ncolumns:\n  - {name: data, type: \"text[100]\"}\n")}
	both["program.any.o"] = &fstest.MapFile{Data: []byte("\x7fELF")}
	if b, err = FromFiles(both); err != nil {
		t.Fatal(err)
	}
	if string(b.Guest()) != "\x00asm\x01" || b.Wasm != nil || b.Manifest.Name != "exec-snoop" || !proto.Equal(b.TricorderModule(), want) {
		t.Errorf("the bundle for both is %+v", b)
	}
}

func TestPublishedModulesThatAreIncomplete(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, want string
		change     func(fstest.MapFS)
	}{
		{"no JSON", "make a module of", func(f fstest.MapFS) { f[TricorderSource].Data = []byte("name: x") }},
		{"no probes", "no ebpf", func(f fstest.MapFS) { f[TricorderSource].Data = []byte(`{"name": "x"}`) }},
		{"no text", "neither in it", func(f fstest.MapFS) { delete(f, "packets.bcc"); delete(f, "rows.c") }},
		{"two programs", "only one", func(f fstest.MapFS) { f["other.wasm"] = f["rows.wasm"] }},
		{"a name that is none", "no module's name", func(f fstest.MapFS) {
			f[TricorderSource].Data = []byte(strings.Replace(publishedJSON, "count_packets", "../x", 1))
		}},
		{"no text in the text", "UTF-8", func(f fstest.MapFS) { f["packets.bcc"].Data = []byte("\xff\xfe") }},
	} {
		files := published()
		c.change(files)
		_, err := FromTricorder(files, TricorderSource)
		if errs.Reason(err) != ReasonBundle || !strings.Contains(err.Error()+errs.From(err).Hint, c.want) {
			t.Errorf("%s: %v, want something about %q", c.name, err, c.want)
		}
	}
}

// TestHostilePublishedModules: what agents would get in another form, or what costs much more to
// read than to send.
func TestHostilePublishedModules(t *testing.T) {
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
		{"many probes", "beside its code", protowire.AppendBytes(protowire.AppendTag(good, 2, protowire.BytesType), probes)},
		{"no message", "cannot parse", []byte("\xff\xff\xff")},
		{"a field twice", "another way", append(good, good...)},
	} {
		raw, err := (&Bundle{Tricorder: c.message}).write()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := Open(raw); errs.Reason(err) != ReasonBundle || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want something about %q", c.name, err, c.want)
		}
	}
}
