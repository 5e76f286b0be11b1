package bpfflow

import (
	"maps"
	"slices"

	"github.com/cilium/ebpf/asm"
)

// maxChoices limits the alternatives of a value, which makes loops converge.
const maxChoices = 6

// A location is an offset in a region or, without a region, a constant.
type location struct {
	region *Region
	n      int64
}

// A value is the abstract content of a register. The zero value is unknown. Its slices
// are shared and never modified.
type value struct {
	choices []location
	// loaded lists the memory that the value was read from, before any additions.
	loaded []location
	attributes
}

type attributes struct {
	Provenance
	// exact means that choices lists all possibilities.
	exact             bool
	added, subtracted bool
	byOne, byOther    bool // as in Cell
	// field is the origin of the kernel field that the value points to.
	field Origin
	// pointedAt is the source line that computed a pointer into the stack.
	pointedAt string
}

func constant(n int64) value { return pointer(nil, n) }

func pointer(r *Region, offset int64) value {
	return value{choices: []location{{r, offset}}, attributes: attributes{exact: true}}
}

func unknown(o Origin) (v value) {
	v.Origin = o
	return v
}

func (v value) pointers() (out []location) {
	for _, l := range v.choices {
		if l.region != nil {
			out = append(out, l)
		}
	}
	return out
}

// constants returns all possible numbers, or nil if they are not known.
func (v value) constants() (out []int) {
	for _, l := range v.choices {
		if !v.exact || l.region != nil {
			return nil
		}
		out = append(out, int(l.n))
	}
	return out
}

// largest returns the largest possible number, or 0.
func (v value) largest() int { return slices.Max(append(v.constants(), 0)) }

// number returns the only possible number, or 0.
func (v value) number() int {
	if all := v.constants(); len(all) == 1 {
		return all[0]
	}
	return 0
}

func union(a, b []location) (_ []location, complete bool) {
	for _, l := range b {
		if slices.Contains(a, l) {
			continue
		}
		if len(a) == maxChoices {
			return a, false
		}
		a = append(slices.Clip(a), l)
	}
	return a, true
}

// merge widens v to include w, and reports whether v changed.
func (v *value) merge(w value) bool {
	old := *v
	v.choices, v.exact = union(v.choices, w.choices)
	v.loaded, _ = union(v.loaded, w.loaded)
	v.exact = v.exact && old.exact && w.exact
	v.Provenance, v.field = v.join(w.Provenance), v.field|w.field
	v.added, v.subtracted = v.added || w.added, v.subtracted || w.subtracted
	v.byOne, v.byOther = v.byOne || w.byOne, v.byOther || w.byOther
	return v.attributes != old.attributes || len(v.choices) != len(old.choices) || len(v.loaded) != len(old.loaded)
}

// A slot is a value on the stack.
type slot struct {
	value
	size int
	line string
}

type state struct {
	registers [16]value // the instruction format allows 16
	stack     map[int]slot
}

func (s *state) clone() *state { return &state{s.registers, maps.Clone(s.stack)} }

// merge widens s to include t, and reports whether s changed.
func (s *state) merge(t *state) (changed bool) {
	for i := range s.registers {
		changed = s.registers[i].merge(t.registers[i]) || changed
	}
	for offset, theirs := range t.stack {
		ours, ok := s.stack[offset]
		if !ok || (ours.Origin == 0 && theirs.Origin != 0) {
			ours.size, ours.line = theirs.size, theirs.line
		}
		if theirs.Origin != 0 && theirs.size > ours.size { // such as an address of either family
			ours.size, ours.line, changed = theirs.size, theirs.line, true
			s.stack[offset] = ours
		}
		if ours.merge(theirs.value) || !ok {
			s.stack[offset], changed = ours, true
		}
	}
	return changed
}

// compute returns the result of an arithmetic instruction.
func compute(code asm.OpCode, dst, src value) value {
	op := code.ALUOp()
	switch op {
	case asm.Swap:
		return swap(code, dst)
	case asm.MovSX8, asm.MovSX16, asm.MovSX32:
		return value{attributes: attributes{Provenance: src.Provenance}}
	case asm.Mov:
		src.choices, src.exact = fold(code, constant(0), src)
		return src
	case asm.Add, asm.Or: // compilers add to aligned pointers with Or
		if src.pointers() != nil {
			dst, src = src, dst
		}
		if dst.pointers() != nil {
			return offsetPointer(dst, src)
		}
	}
	var out value
	out.choices, out.exact = fold(code, dst, src)
	out.Provenance = derive(code, dst, src)
	switch op {
	case asm.Add:
		out.loaded, _ = union(dst.loaded, src.loaded)
		out.field = dst.field | src.field
		out.added, out.subtracted = dst.added || !src.isNegative(), dst.subtracted || src.isNegative()
		if dst.loaded == nil {
			dst, src = src, dst
		}
		out.byOne, out.byOther = src.classifyIncrement()
		out.byOther = out.byOther || dst.byOther
	case asm.Sub:
		out.loaded, out.added, out.subtracted = dst.loaded, dst.added || out.Origin&Elapsed != 0, true
		out.byOther = true
	}
	return out
}

// classifyIncrement reports whether v can be 1, and whether it can be anything else.
func (v value) classifyIncrement() (one, other bool) {
	one = slices.Contains(v.choices, location{n: 1})
	return one, !one || len(v.choices) > 1 || v.Origin != 0
}

// isNegative reports whether v is a negative constant or a negated value.
func (v value) isNegative() bool {
	return v.Origin&negated != 0 ||
		slices.ContainsFunc(v.constants(), func(n int) bool { return int32(n) < 0 })
}

func swap(code asm.OpCode, v value) value {
	switch {
	case code.Class() == asm.ALUClass && code.Endianness() == asm.LE:
		return unknown(v.Origin)
	case v.Origin == HostOrder || v.Origin == Swapped:
		return unknown(BigEndian)
	}
	return unknown(Swapped)
}

// offsetPointer adds to a pointer. A pointer's provenance is that of its index.
func offsetPointer(p, offset value) value {
	out := value{attributes: attributes{Provenance: p.Provenance}}
	deltas := offset.constants()
	if len(deltas) != 1 {
		out.Provenance = offset.Provenance
		out.Origin |= Other
	}
	out.exact = p.exact && len(deltas) == 1
	if deltas == nil {
		deltas = []int{0}
	}
	for _, l := range p.pointers() {
		for _, delta := range deltas {
			out.choices, _ = union(out.choices, []location{{l.region, l.n + int64(delta)}})
		}
	}
	return out
}

// derive returns the provenance of an arithmetic result.
func derive(code asm.OpCode, dst, src value) Provenance {
	op, n, p := code.ALUOp(), src.number(), dst.join(src.Provenance)
	divides := op == asm.Div || op == asm.SDiv
	const sticky, clocks = Elapsed | Shifted | Counted | Scaled, Time | BootTime
	switch {
	case op == asm.RSh && n == 32 && p.Origin == Thread:
		return Provenance{Origin: Process}
	case changesWidth(op, n):
		return p
	case op == asm.Or && p.Origin == String:
		return p // a copy in two halves
	case p.Origin&^Counted == 0:
		// Both operands come from constants. If there are several, branches have chosen among them.
		if len(dst.choices) > 1 || len(src.choices) > 1 {
			p.Origin = Counted
		}
		return p
	case op == asm.Neg:
		return Provenance{Origin: negated}
	case op == asm.Sub && p.Origin&clocks != 0:
		p.Origin |= Elapsed
	case op == asm.RSh && len(src.constants()) != 1:
		p.Origin |= Shifted
	case (op == asm.RSh || op == asm.ArSh || op == asm.Mul) && p.Origin&(Elapsed|Shifted) == Elapsed:
		// Compilers merge a division by shifting with other shifts, so its divisor is unknown.
		p.Origin |= Scaled
	case divides && src.Origin&Elapsed != 0:
		p.Origin &^= Elapsed // a rate
	case divides && n > 1:
		p.Divisor = min(max(p.Divisor, 1)*uint64(n), 1<<32)
		if p.Origin&clocks != 0 {
			p.Origin |= Elapsed // some programs divide before they subtract
		}
	}
	return Provenance{Origin: p.Origin&sticky | Other, Divisor: p.Divisor}
}

// changesWidth reports whether op with the operand n only truncates or extends an integer.
func changesWidth(op asm.ALUOp, n int) bool {
	switch op {
	case asm.LSh, asm.RSh, asm.ArSh:
		return n == 32
	case asm.And:
		return n == 0xffff || uint32(n) == 0xffffffff
	}
	return false
}

// fold evaluates an instruction for all combinations of constant operands.
func fold(code asm.OpCode, dst, src value) (out []location, exact bool) {
	if code.ALUOp() == asm.Mov && (code.Class() == asm.ALU64Class || src.constants() == nil) {
		return src.choices, src.exact
	}
	for _, a := range dst.constants() {
		for _, b := range src.constants() {
			n, ok := evaluate(code, uint64(a), uint64(b))
			if code.Class() == asm.ALUClass {
				n = uint64(uint32(n))
			}
			if out, exact = union(out, []location{{n: int64(n)}}); !ok || !exact {
				return nil, false
			}
		}
	}
	return out, exact
}

func evaluate(code asm.OpCode, a, b uint64) (uint64, bool) {
	wide := code.Class() == asm.ALU64Class
	switch code.ALUOp() {
	case asm.Mov:
		return b, true
	case asm.Add:
		return a + b, true
	case asm.Sub:
		return a - b, true
	case asm.Mul:
		return a * b, true
	case asm.Div:
		return a / max(b, 1), b != 0 && (wide || (a|b)>>32 == 0)
	case asm.And:
		return a & b, true
	case asm.Or:
		return a | b, true
	case asm.Xor:
		return a ^ b, true
	case asm.LSh:
		return a << b, true
	case asm.RSh:
		// A 32-bit shift would not see the upper half of a.
		return a >> b, wide || a>>32 == 0
	case asm.ArSh:
		return uint64(int64(a) >> b), wide
	}
	return 0, false
}

// predict reports whether a conditional jump can be taken and can fall through. It
// decides only equality, which is how programs test their parameters.
func predict(code asm.OpCode, dst, src value) (taken, untaken bool) {
	op, a, b := code.JumpOp(), dst.constants(), src.constants()
	testsEquality := op == asm.JEq || op == asm.JNE
	if !testsEquality || len(a) != 1 || len(b) != 1 {
		return true, true
	}
	equal := a[0] == b[0]
	if code.Class() == asm.Jump32Class {
		equal = uint32(a[0]) == uint32(b[0])
	}
	return equal == (op == asm.JEq), equal != (op == asm.JEq)
}

// predictOrder is like predict for the comparisons of two numbers that are not negative.
func predictOrder(code asm.OpCode, dst, src value) (taken, untaken bool) {
	a, b := dst.constants(), src.constants()
	if len(a) != 1 || len(b) != 1 || min(a[0], b[0]) < 0 {
		return true, true
	}
	switch code.JumpOp() {
	case asm.JGT, asm.JSGT:
		taken = a[0] > b[0]
	case asm.JGE, asm.JSGE:
		taken = a[0] >= b[0]
	case asm.JLT, asm.JSLT:
		taken = a[0] < b[0]
	case asm.JLE, asm.JSLE:
		taken = a[0] <= b[0]
	default:
		return true, true
	}
	return taken, !taken
}
