package fuel

import (
	"fmt"
	"slices"
)

// Opcodes from the WebAssembly specification.
const (
	opUnreachable  = 0x00
	opBlock        = 0x02
	opLoop         = 0x03
	opIf           = 0x04
	opElse         = 0x05
	opEnd          = 0x0b
	opBr           = 0x0c
	opBrIf         = 0x0d
	opBrTable      = 0x0e
	opReturn       = 0x0f
	opCall         = 0x10
	opCallIndirect = 0x11
	opSelectTyped  = 0x1c
	opLocalGet     = 0x20
	opLocalTee     = 0x22
	opGlobalGet    = 0x23
	opGlobalSet    = 0x24
	opTableGet     = 0x25
	opTableSet     = 0x26
	opLoad         = 0x28 // first load or store
	opStore        = 0x3e // last load or store
	opMemorySize   = 0x3f
	opMemoryGrow   = 0x40
	opI32Const     = 0x41
	opI64Const     = 0x42
	opF32Const     = 0x43
	opF64Const     = 0x44
	opNumeric      = 0x45 // first numeric instruction without immediates
	opI64LtS       = 0x53
	opI64Sub       = 0x7d
	opI64ShrU      = 0x88
	opI64ExtendU   = 0xad
	opNumericLast  = 0xc4
	opRefNull      = 0xd0
	opRefIsNull    = 0xd1
	opRefFunc      = 0xd2
	opMisc         = 0xfc
	opVector       = 0xfd
	opAtomic       = 0xfe

	emptyBlock = 0x40
)

// Opcodes that follow the opMisc prefix.
const (
	miscTruncate   = 7 // 0 to 7 are the saturating conversions
	miscMemoryInit = 8
	miscDataDrop   = 9
	miscMemoryCopy = 10
	miscMemoryFill = 11
	miscTableInit  = 12
	miscElemDrop   = 13
	miscTableCopy  = 14
	miscTableGrow  = 15
	miscTableSize  = 16
	miscTableFill  = 17
)

// Opcodes that follow the opVector prefix. Those that are not in these ranges have no immediates.
const (
	vectorStore                                 = 11 // 0 to 11 are loads and a store
	vectorConst, vectorShuffle                  = 12, 13
	vectorLaneFirst, vectorLaneLast             = 21, 34 // extract or replace a lane
	vectorMemoryLaneFirst, vectorMemoryLaneLast = 84, 91 // load or store a lane
	vectorLoad32Zero, vectorLoad64Zero          = 92, 93
	vectorLast                                  = 255

	vectorBytes = 16
)

// laterOpcodes has the instructions that came after WebAssembly 2.0, by feature.
var laterOpcodes = map[string][]byte{
	"exception handling":        {0x06, 0x07, 0x08, 0x09, 0x0a, 0x18, 0x19, 0x1f},
	"tail calls":                {0x12, 0x13},
	"typed function references": {0x14, 0x15, 0xd4, 0xd5, 0xd6},
	"garbage-collected types":   {0xd3, 0xfb},
	"threads":                   {opAtomic},
}

func unsupported(feature string) error {
	return fmt.Errorf("the program uses %s, which WebAssembly 2.0 does not have; compile it without that feature", feature)
}

func unknownInstruction(op byte) error {
	for feature, opcodes := range laterOpcodes {
		if slices.Contains(opcodes, op) {
			return unsupported(feature)
		}
	}
	return fmt.Errorf("unknown instruction %#x", op)
}

// A region is a function or loop body, excluding nested loops. Its whole cost is
// charged on each entry.
//
// The cases of a br_table are regions too. Go compiles a function to a loop around
// one br_table, so every jump would otherwise cost as much as the whole function.
type region struct {
	// offset is the position in the code where the charge is inserted.
	offset int
	cost   int64
	// isCase omits the test for exhaustion. A case cannot repeat without passing the
	// test of a loop or function.
	isCase bool
}

// A frame is an open block, loop or if.
type frame struct {
	// first and current are the regions at the start of the frame and at the
	// scanner's position.
	first, current int
	isLoop         bool
	signature      signature
	// assignments is the scanner's count at the start of the frame.
	assignments int
}

// A bulkOp is an instruction that takes its length from the top of the stack.
type bulkOp struct {
	offset int
	// shift converts the length to fuel.
	shift byte
}

// rewriteFunction returns the instrumented body, and its pieces with offsets in the bodies. It
// appends two locals: the remaining fuel (i64) and the length operand of a bulk instruction (i32).
func (m *meter) rewriteFunction(parameters int, body []byte) (out []byte, pieces []piece, _ error) {
	r := reader{b: body}
	groups := r.count()
	declared := r.b
	locals := uint64(parameters)
	for range groups {
		locals += uint64(r.u32())
		r.valueType()
	}
	if r.err == nil && locals > maxLocals {
		return nil, nil, fmt.Errorf("%d local variables, limit is %d", locals, maxLocals)
	}
	declared = declared[:len(declared)-len(r.b)]
	code := r.b
	s := scanner{m: m, r: &r, locals: uint32(locals), codeSize: len(code)}
	if err := s.run(); err != nil {
		return nil, nil, err
	}
	out = append(appendU32(nil, uint32(groups+2)), declared...)
	out = append(out, 1, typeI64, 1, typeI32)
	done, next := 0, 0
	copyUntil := func(end int) {
		pieces = append(pieces, piece{len(out), len(body) - len(code) + done, end - done})
		out, done = append(out, code[done:end]...), end
	}
	for next < len(s.regions) || len(s.bulkOps) > 0 {
		// Merge the two lists, which are sorted by offset.
		if len(s.bulkOps) == 0 || (next < len(s.regions) && s.regions[next].offset <= s.bulkOps[0].offset) {
			p := s.regions[next]
			copyUntil(p.offset)
			out = s.appendCharge(out, func(out []byte) []byte { return appendS64(append(out, opI64Const), p.cost) }, !p.isCase)
			next++
			continue
		}
		bulk := s.bulkOps[0]
		copyUntil(bulk.offset)
		s.bulkOps = s.bulkOps[1:]
		out = appendU32(append(out, opLocalTee), s.locals+1)
		out = s.appendCharge(out, func(out []byte) []byte {
			out = appendU32(append(out, opLocalGet), s.locals+1)
			return append(out, opI64ExtendU, opI64Const, bulk.shift, opI64ShrU)
		}, true)
	}
	copyUntil(len(code))
	return out, pieces, nil
}

// appendCharge appends code that subtracts the value pushed by cost from the fuel
// and, if check is set, traps if the result is negative.
func (s *scanner) appendCharge(out []byte, cost func([]byte) []byte, check bool) []byte {
	out = appendU32(append(out, opGlobalGet), s.m.globals)
	out = cost(out)
	if !check {
		return appendU32(append(out, opI64Sub, opGlobalSet), s.m.globals)
	}
	out = appendU32(append(out, opI64Sub, opLocalTee), s.locals)
	out = appendU32(append(out, opGlobalSet), s.m.globals)
	out = appendU32(append(out, opLocalGet), s.locals)
	return append(out, opI64Const, 0, opI64LtS, opIf, emptyBlock, opUnreachable, opEnd)
}

// A scanner finds the regions and bulk instructions of a function.
type scanner struct {
	m        *meter
	r        *reader
	locals   uint32
	codeSize int
	regions  []region
	bulkOps  []bulkOp
	// assignments counts the instructions so far that set a local.
	assignments int
	// open holds the frames around the current position, innermost last. The first cases of them enclose a br_table.
	open  []frame
	cases int
}

func (s *scanner) offset() int { return s.codeSize - len(s.r.b) }

// charge adds cost to the region at the scanner's position.
func (s *scanner) charge(cost int) { s.regions[s.open[len(s.open)-1].current].cost += int64(cost) }

// run scans the whole function.
func (s *scanner) run() error {
	s.regions = []region{{}}
	s.open, s.cases = []frame{{}}, 0
	for len(s.open) > 0 {
		at := s.offset()
		top := &s.open[len(s.open)-1]
		op := s.r.byte()
		if s.r.err != nil {
			return s.r.err
		}
		s.charge(plainCost(op))
		if op == opBrTable {
			s.cases = len(s.open)
		}
		switch op {
		case opElse:
			top.current = top.first
		case opBlock, opIf:
			s.openFrame(top.current, s.readBlockType(), false)
		case opLoop:
			t := s.readBlockType()
			s.regions = append(s.regions, region{offset: s.offset()})
			s.openFrame(len(s.regions)-1, t, true)
		case opEnd:
			s.closeFrame()
		default:
			if err := s.scanInstruction(op, at); err != nil {
				return err
			}
		}
	}
	if len(s.r.b) > 0 {
		return s.r.errOr("trailing bytes after end of function")
	}
	return s.r.err
}

func (s *scanner) openFrame(region int, t signature, isLoop bool) {
	s.open = append(s.open, frame{first: region, current: region, isLoop: isLoop, signature: t, assignments: s.assignments})
}

// closeFrame ends the innermost frame. If that encloses a br_table, a new region begins.
func (s *scanner) closeFrame() {
	n := len(s.open) - 1
	closed := s.open[n]
	s.open = s.open[:n]
	if n == 0 {
		return // the caller pays for the results
	}
	if n < s.cases {
		// The rest of the enclosing frame is reachable only through this point.
		s.cases = n
		s.open[n-1].current = len(s.regions)
		s.regions = append(s.regions, region{offset: s.offset(), isCase: true})
	}
	// Where paths join, each copies the label's values and the locals that any path may have set.
	locals := min(s.assignments-closed.assignments, int(s.locals))
	if closed.isLoop {
		s.regions[closed.first].cost += int64(closed.signature.params + hiddenCost(locals))
		locals = 0 // only one path leads to the end of a loop
	}
	s.charge(closed.signature.results + hiddenCost(locals))
}

// readBlockType reads a block type, which is a value type or the index of a function type.
func (s *scanner) readBlockType() signature {
	const kindMask, negative = 0xc0, 0x40 // the index is a signed integer, and the others look like negative ones
	switch {
	case len(s.r.b) == 0 || s.r.b[0]&kindMask != negative:
		return s.m.findType(s.r, s.r.leb(33))
	case s.r.valueType() == emptyBlock:
		return signature{}
	}
	return signature{results: 1}
}

// scanInstruction validates a non-block instruction and skips its immediates.
func (s *scanner) scanInstruction(op byte, at int) error {
	r := s.r
	switch {
	case op <= opUnreachable+1, op == opReturn, op == 0x1a, op == 0x1b: // nop, drop, select
	case op == opBr, op == opBrIf, op == opRefFunc, op == opTableGet, op == opTableSet:
		r.u32()
	case op == opBrTable:
		for range r.count() + 1 {
			r.u32()
		}
	case op == opCall:
		s.charge(s.m.callCost(s.m.readFunction(r)))
	case op == opCallIndirect:
		s.charge(s.m.callCost(s.m.readType(r)))
		r.u32()
	case op == opSelectTyped:
		r.valueTypes()
	case op >= opLocalGet && op <= opLocalTee:
		if r.u32() >= s.locals {
			return r.errOr("local variable index out of range")
		}
		if op != opLocalGet {
			s.assignments++
		}
	case op == opGlobalGet, op == opGlobalSet:
		if r.u32() >= s.m.globals {
			return r.errOr("global index out of range") // protects the fuel global
		}
	case op >= opLoad && op <= opStore:
		r.skipMemoryArgument()
	case op == opMemorySize, op == opMemoryGrow, op == opRefNull:
		r.byte()
	case op == opI32Const:
		r.leb(32)
	case op == opI64Const:
		r.leb(64)
	case op == opF32Const:
		r.bytes(4)
	case op == opF64Const:
		r.bytes(8)
	case op >= opNumeric && op <= opNumericLast, op == opRefIsNull:
	case op == opMisc:
		return s.scanMisc(r.u32(), at)
	case op == opVector:
		vector := r.u32()
		s.charge(vectorCost(vector))
		r.skipVectorImmediates(vector)
	default:
		return unknownInstruction(op)
	}
	return r.err
}

func (s *scanner) scanMisc(op uint32, at int) error {
	r := s.r
	s.charge(miscCost(op))
	switch {
	case op <= miscTruncate:
		return r.err
	case op == miscDataDrop, op == miscElemDrop, op == miscTableSize, op == miscTableGrow: // maxTable bounds all growth
		r.u32()
		return r.err
	case op == miscMemoryInit, op == miscMemoryCopy, op == miscTableInit, op == miscTableCopy:
		r.u32()
		r.u32()
	case op == miscMemoryFill, op == miscTableFill:
		r.u32()
	default:
		return r.errOr(fmt.Sprintf("unknown instruction %#x %d", opMisc, op))
	}
	s.bulkOps = append(s.bulkOps, bulkOp{at, lengthShift(op)})
	return r.err
}
