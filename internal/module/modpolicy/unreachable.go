package modpolicy

import (
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"trivet/internal/module/bpfflow"
)

// poison is the number of a helper that does not exist. libbpf replaces failed CO-RE
// relocations with a call of it, and programs use it to mark code that must not run. The
// verifier rejects a program that can reach such a call.
const poison = 0xbad2310

// IsPoison reports whether ins is a call that makes the verifier reject the program if it
// is reachable.
func IsPoison(ins *asm.Instruction) bool { return ins.IsBuiltinCall() && ins.Constant == poison }

// poisonUnreachable disarms the calls of forbidden helpers that the parameters in spec turn
// off. The analysis need not be sound, because the verifier checks its claim.
func poisonUnreachable(spec *ebpf.CollectionSpec, name string) {
	code := spec.Programs[name].Instructions
	isForbidden := func(ins asm.Instruction) bool { return ins.IsBuiltinCall() && forbiddenCall(&ins) != "" }
	if !slices.ContainsFunc(code, isForbidden) {
		return
	}
	// If the object is malformed or too complex, all its code counts as reachable.
	defer func() { _ = recover() }()
	facts, err := bpfflow.Analyze(spec, []string{name}, true)
	if err != nil {
		return
	}
	for i, ins := range code {
		if isForbidden(ins) && !facts.Reaches(name, i) {
			code[i].Constant = poison
		}
	}
}
