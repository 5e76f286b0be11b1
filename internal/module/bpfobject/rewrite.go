package bpfobject

import (
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// redirectCall makes instruction i of prog call a function instead of a helper, which moves no
// other instruction. It appends the function's body unless prog has it.
func redirectCall(prog *ebpf.ProgramSpec, i int, function string, body asm.Instructions) {
	call := asm.Call.Label(function)
	call.Metadata = prog.Instructions[i].Metadata
	prog.Instructions[i] = call.WithReference(function)
	if slices.ContainsFunc(prog.Instructions, func(ins asm.Instruction) bool { return ins.Symbol() == function }) {
		return
	}
	resolveLabels(body)
	first := body[0].WithSymbol(function)
	// The kernel wants BTF for all functions or none. It verifies a static one for each call, with the
	// types that the caller's registers have.
	if btf.FuncMetadata(&prog.Instructions[0]) != nil {
		signature := &btf.Func{Name: function, Type: &btf.FuncProto{Return: &btf.Int{Name: "long", Size: 8, Encoding: btf.Signed}}}
		first = btf.WithFuncMetadata(first, signature).WithSource(asm.Comment(function))
	}
	prog.Instructions = slices.Concat(prog.Instructions, asm.Instructions{first}, body[1:])
}

// resolveLabels replaces labels with distances, because the symbols of an object name only functions.
func resolveLabels(body asm.Instructions) {
	labels := make(map[string]asm.RawInstructionOffset)
	for it := body.Iterate(); it.Next(); {
		labels[it.Ins.Symbol()] = it.Offset
	}
	for it := body.Iterate(); it.Next(); {
		if label := it.Ins.Reference(); label != "" && it.Ins.OpCode.Class().IsJump() {
			it.Ins.Offset = int16(labels[label] - it.Offset - 1)
			*it.Ins = it.Ins.WithReference("")
		}
		*it.Ins = it.Ins.WithSymbol("")
	}
}

// CallsHelper reports whether ins calls the helper.
func CallsHelper(ins asm.Instruction, helper asm.BuiltinFunc) bool {
	return ins.IsBuiltinCall() && asm.BuiltinFunc(ins.Constant) == helper
}
