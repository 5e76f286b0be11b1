package modules_test

import (
	"testing"

	"github.com/cilium/ebpf/asm"

	"trivet/internal/module/bpfobject"
	"trivet/modules"
)

// stackSize returns the stack of the deepest chain of calls in a program, as Linux counts it
// before 6.9: in multiples of 32 bytes for each function.
func stackSize(insns asm.Instructions) int {
	frames, callees := make(map[string]int), make(map[string][]string)
	var function string
	var copies [16]bool // the registers that equal the frame pointer
	for _, ins := range insns {
		if ins.Symbol() != "" {
			function = ins.Symbol()
		}
		offset, op := 0, ins.OpCode
		switch {
		case ins.IsFunctionCall():
			callees[function] = append(callees[function], ins.Reference())
		case op.Class().IsALU():
			if copies[ins.Dst] && op.ALUOp() == asm.Add {
				offset = int(ins.Constant)
			}
			copies[ins.Dst] = op.ALUOp() == asm.Mov && op.Source() == asm.RegSource && ins.Src == asm.RFP
		case ins.Dst == asm.RFP || ins.Src == asm.RFP:
			offset = int(ins.Offset)
		}
		frames[function] = max(frames[function], -offset, 1)
	}
	var depth func(string) int
	depth = func(function string) (deepest int) {
		for _, callee := range callees[function] {
			deepest = max(deepest, depth(callee))
		}
		return deepest + (frames[function]+31)&^31
	}
	return depth(insns[0].Symbol())
}

// Newer kernels give each function a stack of its own, and the virtual machine's is too old
// for some programs. So loading them does not reveal this limit.
func TestStackSize(t *testing.T) {
	const limit = 512
	for _, name := range modules.Names() {
		b, err := modules.Bundle(name)
		if err != nil {
			t.Fatal(err)
		}
		spec, err := bpfobject.Parse(b.Object("amd64"))
		if err != nil {
			t.Fatal(err)
		}
		for program, p := range spec.Programs {
			if size := stackSize(p.Instructions); size > limit {
				t.Errorf("%s: %s needs %d bytes of stack, want at most %d", name, program, size, limit)
			}
		}
	}
}
