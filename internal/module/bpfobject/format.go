package bpfobject

import (
	"bytes"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// bpf_snprintf needs its format in a read-only map, but a program may build that of bpf_printk on
// its stack. This file finds the formats by propagating constants through each function.

const (
	stackSize = 512
	// maxFormats limits the calls that a compiler may merge into one.
	maxFormats = 64
	// maxPasses limits the work on nested loops, and maxFormatSize that on one string.
	maxPasses, maxFormatSize = 16, 1024
)

// A printCall is a call of bpf_trace_printk or, if it is variadic, of bpf_trace_vprintk.
type printCall struct {
	index    int
	variadic bool
	// formats is empty if they are unknown. Several are in read-only maps.
	formats []string
	// arguments is the number that the call can supply.
	arguments int
}

type operandKind uint8

const (
	unset operandKind = iota // the verifier refuses to read it
	opaque
	number
	stackAddress
	writableString
	constantString
)

type operand struct {
	kind    operandKind
	n       int64
	strings []string
}

// A machine is the state of the registers and the stack that is known on every path to an instruction.
type machine struct {
	registers [16]operand
	stack     [stackSize]byte // unknown bytes are 0
}

// merge reports whether m has changed.
func (m *machine) merge(other *machine) (changed bool) {
	for i, a := range m.registers {
		b, merged := other.registers[i], operand{kind: opaque}
		switch {
		case a.kind == unset || b.kind == unset:
			// A register that one path leaves unset cannot be read after the paths join.
			merged.kind = unset
		case a.kind == constantString && b.kind == constantString && len(a.strings) < maxFormats:
			// Each path may have chosen another string, so all candidates are kept.
			candidates := slices.Sorted(slices.Values(slices.Concat(a.strings, b.strings)))
			merged = operand{kind: constantString, strings: slices.Compact(candidates)}
		case a.kind == b.kind && a.n == b.n && slices.Equal(a.strings, b.strings):
			merged = a
		}
		changed = changed || merged.kind != a.kind || len(merged.strings) != len(a.strings)
		m.registers[i] = merged
	}
	for i, b := range m.stack {
		// A byte on which the paths disagree becomes unknown.
		if b != 0 && b != other.stack[i] {
			m.stack[i], changed = 0, true
		}
	}
	return changed
}

// stackBytes returns the part of the stack at an offset from a register, or nil.
func (m *machine) stackBytes(base asm.Register, offset, size int64) []byte {
	start := stackSize + m.registers[base].n + offset
	if m.registers[base].kind != stackAddress || start < 0 || size <= 0 || size > stackSize-start {
		return nil
	}
	return m.stack[start : start+size]
}

func (m *machine) execute(spec *ebpf.CollectionSpec, ins asm.Instruction) {
	op, dst, source := ins.OpCode, &m.registers[ins.Dst], operand{kind: number, n: ins.Constant}
	var word [8]byte
	switch class := op.Class(); {
	case class.IsALU():
		if op.Source() == asm.RegSource {
			source = m.registers[ins.Src]
		}
		switch {
		case op.ALUOp() == asm.Mov:
			*dst = source
		case op.ALUOp() == asm.Add && dst.kind == stackAddress && source.kind == number:
			dst.n += source.n
		default:
			*dst = operand{kind: opaque}
		}
	case ins.IsLoadFromMap():
		*dst = readString(spec, ins)
	case op.IsDWordLoad():
		*dst = source
	case class.IsLoad(): // perhaps of a constant that was spilled
		spilled := m.stackBytes(ins.Src, int64(ins.Offset), int64(op.Size().Sizeof()))
		*dst = operand{kind: opaque}
		if copy(word[:], spilled) > 0 {
			*dst = operand{kind: number, n: int64(binary.LittleEndian.Uint64(word[:]))}
		}
	case class.IsStore():
		if class == asm.StXClass {
			source = m.registers[ins.Src]
		}
		if source.kind == number {
			binary.LittleEndian.PutUint64(word[:], uint64(source.n))
		}
		copy(m.stackBytes(ins.Dst, int64(ins.Offset), int64(op.Size().Sizeof())), word[:])
	case op.JumpOp() == asm.Call:
		clear(m.registers[:asm.R6])
		m.registers[asm.R0].kind = opaque
	}
}

// readString returns the string whose address ins loads.
func readString(spec *ebpf.CollectionSpec, ins asm.Instruction) operand {
	data := SectionData(spec.Maps[ins.Reference()])
	data = data[min(int(uint32(ins.Constant>>32)), len(data)):]
	text, _, terminated := bytes.Cut(data[:min(len(data), maxFormatSize)], []byte{0})
	switch {
	case !terminated:
		return operand{kind: opaque}
	case IsReadOnly(ins.Reference()):
		return operand{kind: constantString, strings: []string{string(text)}}
	}
	return operand{kind: writableString, strings: []string{string(text)}}
}

// describeCall takes the state before a call.
func (m *machine) describeCall(index int, variadic bool) printCall {
	c := printCall{index: index, variadic: variadic, formats: m.registers[asm.R1].strings}
	// The size shows whether all bytes of a format on the stack are known.
	if text := m.stackBytes(asm.R1, 0, m.registers[asm.R2].n); text != nil && bytes.IndexByte(text, 0) == len(text)-1 {
		c.formats = []string{string(text[:len(text)-1])}
	}
	if variadic {
		c.arguments = int(m.registers[asm.R4].n / 8)
		return c
	}
	for c.arguments < 3 && m.registers[int(asm.R3)+c.arguments].kind != unset {
		c.arguments++
	}
	return c
}

func isPrint(ins asm.Instruction) bool {
	return CallsHelper(ins, asm.FnTracePrintk) || CallsHelper(ins, asm.FnTraceVprintk)
}

// findPrints returns the calls in a program, in order.
func findPrints(spec *ebpf.CollectionSpec, insns asm.Instructions) []printCall {
	if !slices.ContainsFunc(insns, isPrint) {
		return nil
	}
	f := printFinder{spec: spec, calls: make(map[int]printCall), labels: make(map[int]*machine)}
	for range maxPasses {
		if !f.runPass(insns) {
			break
		}
	}
	return slices.SortedFunc(maps.Values(f.calls), func(a, b printCall) int { return a.index - b.index })
}

// A printFinder holds what the passes over one program have found.
type printFinder struct {
	spec   *ebpf.CollectionSpec
	calls  map[int]printCall // by index
	labels map[int]*machine  // the state at each target of a jump, by raw offset
}

// runPass executes the instructions in order, and reports whether a loop needs another pass.
func (f *printFinder) runPass(insns asm.Instructions) (again bool) {
	var m *machine // nil after a jump or a return
	for it := insns.Iterate(); it.Next(); {
		ins, offset := *it.Ins, int(it.Offset)
		switch label := f.labels[offset]; {
		case ins.Symbol() != "":
			m = enterFunction(it.Index == 0)
		case label != nil && m != nil:
			m.merge(label)
		case label != nil:
			m = new(*label)
		case m == nil:
			continue // no known path leads here
		}
		if isPrint(ins) {
			f.calls[it.Index] = m.describeCall(it.Index, CallsHelper(ins, asm.FnTraceVprintk))
		}
		m.execute(f.spec, ins)
		if target, ok := branchTarget(ins, offset); ok {
			changed := f.mergeLabel(target, m)
			again = again || (changed && target <= offset)
		}
		if jump := ins.OpCode.JumpOp(); jump == asm.Ja || jump == asm.Exit {
			m = nil
		}
	}
	return again
}

// mergeLabel adds m to the state at the raw offset target, and reports whether that has changed.
func (f *printFinder) mergeLabel(target int, m *machine) bool {
	if label := f.labels[target]; label != nil {
		return label.merge(m)
	}
	f.labels[target] = new(*m)
	return true
}

// branchTarget returns the raw offset to which the instruction at offset may jump. Calls and exits have none.
func branchTarget(ins asm.Instruction, offset int) (target int, ok bool) {
	switch jump := ins.OpCode.JumpOp(); {
	case !ins.OpCode.Class().IsJump(), jump == asm.Call, jump == asm.Exit:
		return 0, false
	case jump == asm.Ja && ins.OpCode.Class() == asm.Jump32Class:
		return offset + 1 + int(ins.Constant), true // a long jump
	}
	return offset + 1 + int(ins.Offset), true
}

func enterFunction(isProgram bool) *machine {
	m := new(machine)
	m.registers[asm.RFP].kind, m.registers[asm.R1].kind = stackAddress, opaque
	for r := asm.R2; r <= asm.R5 && !isProgram; r++ {
		m.registers[r].kind = opaque
	}
	return m
}
