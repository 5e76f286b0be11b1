//go:build linux

package ebpf

import (
	"encoding/binary"
	"runtime"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
)

// The kernel follows frame pointers. At the first instruction of a function and at its RET, the
// frame pointer is that of the caller, so a stack lacks the direct caller. The functions in this file
// add it from the return address.

// CookieReturned is the attach cookie of a uretprobe that runs after its function has returned.
const CookieReturned = 1 << 63

const (
	// callersMap holds a stack ID of the kernel and a return address, under an ID with callerBit.
	// Programs cannot change the entries of a stack trace map.
	callersMap = "trivet_callers"
	callerBit  = 1 << 30
	maxCallers = 16384
)

// addDirectCallers completes the user stacks that prog records.
func addDirectCallers(spec *ebpf.CollectionSpec, prog *ebpf.ProgramSpec, decl modbundle.Program) {
	if _, offset := decl.Function(); offset != 0 || (decl.Attach != modbundle.Uprobe && decl.Attach != modbundle.Uretprobe) {
		return
	}
	for i, ins := range slices.Clone(prog.Instructions) {
		switch {
		case bpfobject.CallsHelper(ins, asm.FnGetStack):
			bpfobject.RedirectCall(prog, i, "trivet_get_stack", getStackWithCaller())
		case bpfobject.CallsHelper(ins, asm.FnGetStackid):
			bpfobject.RedirectCall(prog, i, "trivet_get_stackid", getStackIDWithCaller())
			spec.Maps[callersMap] = &ebpf.MapSpec{Name: callersMap, Type: ebpf.Hash, KeySize: 4, ValueSize: 16, MaxEntries: maxCallers}
		}
	}
}

// readCaller stores the return address in the last 8 bytes of the stack frame. It jumps to the label
// if the stack needs none. R6 holds the context and R9 the helper's flags.
func readCaller(otherwise string) asm.Instructions {
	// Offsets in struct pt_regs.
	const stackPointerAMD64, linkRegisterARM64 = 19 * 8, 30 * 8
	insns := asm.Instructions{
		asm.Mov.Reg(asm.R1, asm.R9),
		asm.And.Imm(asm.R1, unix.BPF_F_USER_STACK|unix.BPF_F_USER_BUILD_ID|unix.BPF_F_SKIP_FIELD_MASK),
		asm.JNE.Imm(asm.R1, unix.BPF_F_USER_STACK, otherwise),
		asm.Mov.Reg(asm.R1, asm.R6),
		asm.FnGetAttachCookie.Call(),
		asm.JNE.Imm(asm.R0, 0, otherwise),
	}
	if runtime.GOARCH == "arm64" {
		return append(insns, asm.LoadMem(asm.R1, asm.R6, linkRegisterARM64, asm.DWord), asm.StoreMem(asm.RFP, -8, asm.R1, asm.DWord))
	}
	return slices.Concat(insns, bpfobject.LoadStackAddress(asm.R1, -8), asm.Instructions{
		asm.Mov.Imm(asm.R2, 8),
		asm.LoadMem(asm.R3, asm.R6, stackPointerAMD64, asm.DWord),
		asm.FnProbeReadUser.Call(),
		asm.JNE.Imm(asm.R0, 0, otherwise),
	})
}

// getStackWithCaller has the signature of bpf_get_stack(ctx, buffer, size, flags).
func getStackWithCaller() asm.Instructions {
	const unchanged, done = "unchanged", "done"
	getStack := func(skipped int32) asm.Instructions {
		return asm.Instructions{
			asm.Mov.Reg(asm.R1, asm.R6),
			asm.Mov.Reg(asm.R2, asm.R7), asm.Add.Imm(asm.R2, skipped),
			asm.Mov.Reg(asm.R3, asm.R8), asm.Add.Imm(asm.R3, -skipped),
			asm.Mov.Reg(asm.R4, asm.R9),
			asm.FnGetStack.Call(),
		}
	}
	plain := getStack(0)
	plain[0] = plain[0].WithSymbol(unchanged)
	return slices.Concat(asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1), asm.Mov.Reg(asm.R7, asm.R2), asm.Mov.Reg(asm.R8, asm.R3), asm.Mov.Reg(asm.R9, asm.R4),
		asm.JLT.Imm(asm.R8, 24, unchanged),
	}, readCaller(unchanged), getStack(8), asm.Instructions{
		asm.JSLT.Imm(asm.R0, 8, unchanged),
		// Since Linux 6.12, the kernel adds the caller of a function that starts in the usual way.
		asm.LoadMem(asm.R1, asm.RFP, -8, asm.DWord),
		asm.LoadMem(asm.R2, asm.R7, 16, asm.DWord),
		asm.JEq.Reg(asm.R1, asm.R2, unchanged),
		asm.LoadMem(asm.R2, asm.R7, 8, asm.DWord),
		asm.StoreMem(asm.R7, 0, asm.R2, asm.DWord),
		asm.StoreMem(asm.R7, 8, asm.R1, asm.DWord),
		asm.Add.Imm(asm.R0, 8),
		asm.Ja.Label(done),
	}, plain, asm.Instructions{asm.Return().WithSymbol(done)})
}

// getStackIDWithCaller has the signature of bpf_get_stackid(ctx, map, flags).
func getStackIDWithCaller() asm.Instructions {
	const done = "done"
	const key, value = -24, -16 // the value ends with the return address
	return slices.Concat(asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1), asm.Mov.Reg(asm.R9, asm.R3),
		asm.FnGetStackid.Call(),
		asm.Mov.Reg(asm.R7, asm.R0),
		asm.JSLT.Imm(asm.R7, 0, done),
	}, readCaller(done), asm.Instructions{
		asm.StoreMem(asm.RFP, value, asm.R7, asm.DWord),
		// The new ID is a multiplicative hash of both.
		asm.LoadImm(asm.R1, 0x1e3779b97f4a7c15, asm.DWord),
		asm.LoadMem(asm.R8, asm.RFP, -8, asm.DWord),
		asm.Mul.Reg(asm.R8, asm.R1), asm.Add.Reg(asm.R8, asm.R7), asm.Mul.Reg(asm.R8, asm.R1),
		asm.RSh.Imm(asm.R8, 34), asm.Or.Imm(asm.R8, callerBit),
		asm.StoreMem(asm.RFP, key, asm.R8, asm.Word),
		bpfobject.LoadMap(asm.R1, callersMap),
	}, bpfobject.LoadStackAddress(asm.R2, key), bpfobject.LoadStackAddress(asm.R3, value), asm.Instructions{
		asm.Mov.Imm(asm.R4, unix.BPF_NOEXIST),
		asm.FnMapUpdateElem.Call(),
		bpfobject.LoadMap(asm.R1, callersMap),
	}, bpfobject.LoadStackAddress(asm.R2, key), asm.Instructions{
		asm.FnMapLookupElem.Call(),
		// If the map is full or the ID is taken, the kernel's ID remains.
		asm.JEq.Imm(asm.R0, 0, done),
		asm.LoadMem(asm.R1, asm.R0, 0, asm.DWord),
		asm.JNE.Reg(asm.R1, asm.R7, done),
		asm.LoadMem(asm.R1, asm.R0, 8, asm.DWord),
		asm.LoadMem(asm.R2, asm.RFP, -8, asm.DWord),
		asm.JNE.Reg(asm.R1, asm.R2, done),
		asm.Mov.Reg(asm.R7, asm.R8),
		asm.Mov.Reg(asm.R0, asm.R7).WithSymbol(done),
		asm.Return(),
	})
}

// lookupStack returns the frames of an ID from getStackIDWithCaller or from the kernel.
func (p *Probe) lookupStack(stacks *ebpf.Map, id int32) ([]byte, error) {
	callers := p.collection.Maps[callersMap]
	if id&callerBit == 0 || callers == nil {
		return stacks.LookupBytes(id)
	}
	entry, err := callers.LookupBytes(id)
	if entry == nil {
		return nil, err
	}
	frames, err := stacks.LookupBytes(uint32(binary.NativeEndian.Uint64(entry)))
	if caller := entry[8:]; len(frames) >= 16 && !slices.Equal(frames[8:16], caller) {
		copy(frames[16:], frames[8:])
		copy(frames[8:], caller)
	}
	return frames, err
}
