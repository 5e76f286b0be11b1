package bpfflow

import (
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/google/go-cmp/cmp"

	_ "trivet/test/kit/strict"
)

var programs = []string{"p"}

// newSpec returns an object with the program p, which ends by emitting R0. The read-only variable
// at offset 0 is 1.
func newSpec(code ...asm.Instruction) *ebpf.CollectionSpec {
	emit := asm.Instructions{
		asm.StoreMem(asm.RFP, -8, asm.R0, asm.DWord),
		asm.LoadMapPtr(asm.R1, 0).WithReference("events"), asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, -8), asm.Mov.Imm(asm.R3, 8),
		asm.FnRingbufOutput.Call(), asm.Return(),
	}
	return &ebpf.CollectionSpec{
		Programs: map[string]*ebpf.ProgramSpec{"p": {Instructions: slices.Concat(code, emit)}},
		Maps:     map[string]*ebpf.MapSpec{"events": {Type: ebpf.RingBuf}, ".rodata": {Contents: []ebpf.MapKV{{Value: []byte{1}}}}},
	}
}

// jumpIf jumps by a number of instructions if R0 compares with n as op says.
func jumpIf(op asm.JumpOp, n int64, distance int16) asm.Instruction {
	return asm.Instruction{OpCode: op.Op(asm.ImmSource), Dst: asm.R0, Constant: n, Offset: distance}
}

var measureMicroseconds = asm.Instructions{
	asm.FnKtimeGetNs.Call(), asm.Mov.Reg(asm.R6, asm.R0), asm.FnKtimeGetNs.Call(), asm.Sub.Reg(asm.R0, asm.R6), asm.Div.Imm(asm.R0, 1000),
}

func TestProvenance(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		code asm.Instructions
		want Provenance
	}{
		"the upper half of pid_tgid": {asm.Instructions{asm.FnGetCurrentPidTgid.Call(), asm.RSh.Imm(asm.R0, 32)}, Provenance{Origin: Process}},
		"its lower half": {
			asm.Instructions{asm.FnGetCurrentPidTgid.Call(), asm.And.Imm(asm.R0, -1)}, Provenance{Origin: Thread},
		},
		"a difference of times": {measureMicroseconds, Provenance{Origin: Elapsed | Other, Divisor: 1000}},
		"either of two clocks": {
			asm.Instructions{asm.FnKtimeGetNs.Call(), jumpIf(asm.JEq, 0, 1), asm.FnKtimeGetBootNs.Call()}, Provenance{Origin: Time | BootTime},
		},
		"a function's result": {
			asm.Instructions{
				asm.Call.Label("f"),
				{OpCode: asm.Ja.Op(asm.ImmSource), Offset: 2},
				asm.FnGetCurrentCgroupId.Call().WithSymbol("f"), asm.Return(),
			},
			Provenance{Origin: Cgroup},
		},
		"the counter of a loop": {
			asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Add.Imm(asm.R0, 1), jumpIf(asm.JLT, 1<<30, -2)}, Provenance{Origin: Counted},
		},
	} {
		facts, err := Analyze(newSpec(test.code...), programs, true)
		if err != nil || len(facts.Emits) != 1 {
			t.Fatalf("%s: got %+v and error %v, want one event", name, facts, err)
		}
		if diff := cmp.Diff(test.want, facts.Emits[0].Event.Cells[0].Provenance); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestParametersMakeCodeUnreachable(t *testing.T) {
	t.Parallel()
	spec := newSpec(asm.LoadMapValue(asm.R1, 0, 0).WithReference(".rodata"), asm.LoadMem(asm.R0, asm.R1, 0, asm.Byte), jumpIf(asm.JEq, 0, 1), asm.Return())
	for _, useParams := range []bool{true, false} {
		facts, err := Analyze(spec, programs, useParams)
		if err != nil {
			t.Fatal(err)
		}
		if got := facts.Uses("events"); got == useParams {
			t.Errorf("with useParams = %t, Uses(events) = %t", useParams, got)
		}
	}
}

func TestReplayFollowsOneBranch(t *testing.T) {
	t.Parallel()
	spec := newSpec(slices.Concat(measureMicroseconds, asm.Instructions{jumpIf(asm.JLT, 10, 1), asm.Mov.Imm(asm.R0, 10)})...)
	for elapsed, want := range map[uint64]int{3500: 3, 50_000: 10} {
		facts, err := Replay(spec, programs, elapsed)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff([]int{want}, facts.Emits[0].Event.Cells[0].Numbers); diff != "" {
			t.Errorf("bucket of %d ns (-want +got):\n%s", elapsed, diff)
		}
	}
}
