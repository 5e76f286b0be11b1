package modpolicy

import (
	"math"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	_ "trivet/test/kit/strict"
)

func TestUnreachableCallsAreDisarmed(t *testing.T) {
	for _, enabled := range []byte{0, 1} {
		code := asm.Instructions{
			asm.LoadMapValue(asm.R1, 0, 0).WithReference(".rodata"),
			asm.LoadMem(asm.R1, asm.R1, 0, asm.Byte),
			{OpCode: asm.JEq.Op(asm.ImmSource), Dst: asm.R1, Offset: 1},
			asm.FnSendSignal.Call(),
			asm.Return(),
		}
		spec := &ebpf.CollectionSpec{
			Maps:     map[string]*ebpf.MapSpec{".rodata": {Contents: []ebpf.MapKV{{Value: []byte{enabled}}}}},
			Programs: map[string]*ebpf.ProgramSpec{"p": {Name: "p", Instructions: code}},
		}
		err := CheckPrograms(spec, &modbundle.Manifest{Programs: []modbundle.Program{{Name: "p", Attach: modbundle.Tracepoint}}})
		if off := enabled == 0; (err == nil) != off || IsPoison(&code[3]) != off {
			t.Errorf("with the parameter %d, CheckPrograms() = %v and leaves %v", enabled, err, code[3])
		}
	}
}

func TestCheckInstructions(t *testing.T) {
	kfunc := func(name string, id int64) asm.Instruction {
		return asm.Instruction{OpCode: asm.Call.Op(asm.ImmSource), Src: asm.PseudoKfuncCall, Constant: id}.WithReference(name)
	}
	for name, c := range map[string]struct {
		code asm.Instructions
		want string
	}{
		"harmless helper": {asm.Instructions{asm.FnProbeReadUser.Call()}, ""},
		"write helper":    {asm.Instructions{asm.FnProbeWriteUser.Call()}, "bpf_probe_write_user"},
		"timer":           {asm.Instructions{asm.FnTimerStart.Call()}, "bpf_timer_start"},
		"future helper":   {asm.Instructions{asm.BuiltinFunc(999).Call()}, "helper 999"},
		"poison":          {asm.Instructions{asm.BuiltinFunc(poison).Call()}, ""},
		"harmless kfunc":  {asm.Instructions{kfunc("bpf_rdonly_cast", -1)}, ""},
		"signal kfunc":    {asm.Instructions{kfunc("bpf_send_signal_task", -1)}, "bpf_send_signal_task"},
		"disguised kfunc": {asm.Instructions{kfunc("bpf_rdonly_cast", 4711)}, "unnamed"},
	} {
		spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"p": {Name: "p", Instructions: c.code}}}
		m := &modbundle.Manifest{Programs: []modbundle.Program{{Name: "p", Attach: modbundle.Uprobe}}}
		if err := CheckPrograms(spec, m); (err == nil) != (c.want == "") || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: CheckPrograms() = %v, want %q", name, err, c.want)
		}
		m.Privileged = true
		if err := CheckPrograms(spec, m); err != nil {
			t.Errorf("%s: CheckPrograms() of a privileged module = %v", name, err)
		}
	}
}

func TestCheckMaps(t *testing.T) {
	sized := func(kind ebpf.MapType, value, entries uint32) *ebpf.MapSpec {
		return &ebpf.MapSpec{Type: kind, KeySize: 4, ValueSize: value, MaxEntries: entries}
	}
	for name, c := range map[string]struct {
		spec       *ebpf.MapSpec
		cpus, perf int
		fits       bool
	}{
		"small elements":        {sized(ebpf.Hash, 1, 6_000_000), 2, 0, false},
		"allocation tracker":    {sized(ebpf.Hash, 24, 1_000_000), 2, 0, true},
		"per-CPU, small host":   {sized(ebpf.PerCPUArray, 8, 1_000_000), 2, 0, true},
		"per-CPU, large host":   {sized(ebpf.PerCPUArray, 8, 1_000_000), 256, 0, false},
		"histograms, huge host": {sized(ebpf.PerCPUHash, 104, 10240), 512, 1 << 20, true},
		"perf buffers":          {sized(ebpf.PerfEventArray, 4, 0), 64, 8 << 20, false},
		"inner map":             {&ebpf.MapSpec{Type: ebpf.ArrayOfMaps, InnerMap: sized(ebpf.Array, 8, 1<<30)}, 2, 0, false},
		"arena":                 {sized(ebpf.Arena, 0, 1<<20), 2, 0, false},
		"overflow":              {sized(ebpf.PerCPUArray, math.MaxUint32, 1<<31), 2, 0, false},
	} {
		err := Limits{}.CheckMaps(map[string]*ebpf.MapSpec{"m": c.spec}, c.cpus, c.perf)
		if (errs.Reason(err) != "RESOURCE_EXHAUSTED") != c.fits {
			t.Errorf("%s: CheckMaps() = %v, want success: %t", name, err, c.fits)
		}
	}
}
