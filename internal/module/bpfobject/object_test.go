package bpfobject

import (
	"encoding/hex"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"

	_ "trivet/test/kit/strict"
)

func TestSetParam(t *testing.T) {
	t.Parallel()
	u16 := &btf.Int{Size: 2}
	text := &btf.Array{Type: &btf.Int{Name: "char", Size: 1}, Nelems: 4}
	volatile := func(t btf.Type) btf.Type { return &btf.Volatile{Type: t} }
	for _, test := range []struct {
		declared btf.Type
		text     string
		want     string // the value in hexadecimal, or the end of the error
	}{
		{volatile(u16), "0x102", "0201"},
		{volatile(u16), "65536", "want an integer from 0 to 65535"},
		{volatile(&btf.Int{Size: 2, Encoding: btf.Signed}), "-2", "feff"},
		{volatile(&btf.Typedef{Name: "__be16", Type: u16}), "80", "0050"},
		{volatile(&btf.Int{Size: 4}), "10.0.0.1", "0a000001"},
		{volatile(&btf.Enum{Size: 1, Values: []btf.EnumValue{{Name: "TCP", Value: 6}}}), "tcp", "06"},
		{volatile(text), "sh", "73680000"},
		{volatile(text), "bash", "want at most 3 bytes"},
		{volatile(&btf.Array{Type: u16, Nelems: 3}), "1, 2", "010002000000"},
		{&btf.Const{Type: u16}, "1", "the module has none"}, // the compiler may have inlined it
	} {
		value := []byte(strings.Repeat("\xff", Sizeof(test.declared)))
		section := &btf.Datasec{Vars: []btf.VarSecinfo{{Type: &btf.Var{Name: "v", Type: test.declared}, Size: uint32(len(value))}}}
		spec := &ebpf.CollectionSpec{Maps: map[string]*ebpf.MapSpec{".rodata": {Value: section, Contents: []ebpf.MapKV{{Value: value}}}}}
		err := SetParam(spec, "v", test.text)
		got := hex.EncodeToString(value)
		if err != nil {
			got = err.Error()
		}
		if !strings.HasSuffix(got, test.want) {
			t.Errorf("SetParam(%q) gives %q, want %q", test.text, got, test.want)
		}
	}
}

func TestPrintsAreRedirected(t *testing.T) {
	t.Parallel()
	for format, want := range map[string]string{
		"pid %d\n": "pid %d",
		"100%%":    "100%%",
		"%d %d":    "[invalid format] %%d %%d", // the call has one argument
		"%f":       "[invalid format] %%f",
	} {
		prog := &ebpf.ProgramSpec{Instructions: asm.Instructions{
			asm.LoadMapValue(asm.R1, 0, 0).WithReference(".rodata").WithSymbol("p"), asm.Mov.Imm(asm.R2, int32(len(format)+1)), asm.Mov.Imm(asm.R3, 7),
			asm.FnTracePrintk.Call(), asm.Return(),
		}}
		spec := &ebpf.CollectionSpec{
			Programs: map[string]*ebpf.ProgramSpec{"p": prog},
			Maps:     map[string]*ebpf.MapSpec{".rodata": {Contents: []ebpf.MapKV{{Value: []byte(format + "\x00")}}}},
		}
		redirectPrints(spec)
		if got := string(SectionData(spec.Maps[formatsMap])); got != want+"\x00" {
			t.Errorf("format %q becomes %q, want %q", format, got, want)
		}
		if !prog.Instructions[3].IsFunctionCall() || spec.Maps[PrintMap] == nil {
			t.Errorf("format %q still goes to trace_pipe", format)
		}
	}
}
