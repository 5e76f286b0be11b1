package fuel

import (
	"errors"
	"fmt"
)

// Instructions that mean something to the meter, by the standard's numbers.
const (
	opUnreachable = 0x00
	opBlock       = 0x02
	opLoop        = 0x03
	opIf          = 0x04
	opElse        = 0x05
	opEnd         = 0x0b
	opBr          = 0x0c
	opBrIf        = 0x0d
	opBrTable     = 0x0e
	opReturn      = 0x0f
	opCall        = 0x10
	opCallTable   = 0x11
	opSelectOf    = 0x1c
	opLocalGet    = 0x20
	opLocalTee    = 0x22
	opGlobalGet   = 0x23
	opGlobalSet   = 0x24
	opTableGet    = 0x25
	opTableSet    = 0x26
	opLoad        = 0x28 // the first of those that have an address
	opStore       = 0x3e // the last one
	opMemorySize  = 0x3f
	opMemoryGrow  = 0x40
	opI32Const    = 0x41
	opI64Const    = 0x42
	opF32Const    = 0x43
	opF64Const    = 0x44
	opPlain       = 0x45 // the first of those that have nothing with them
	opI64LtS      = 0x53
	opI64Sub      = 0x7d
	opI64ShrU     = 0x88
	opI64ExtendU  = 0xad
	opPlainLast   = 0xc4
	opRefNull     = 0xd0
	opRefIsNull   = 0xd1
	opRefFunc     = 0xd2
	opMore        = 0xfc
	opVector      = 0xfd
	opAtomic      = 0xfe

	emptyBlock = 0x40
)

// Instructions after opMore.
const (
	moreTruncate   = 7 // and below: conversions
	moreMemoryInit = 8
	moreDataDrop   = 9
	moreMemoryCopy = 10
	moreMemoryFill = 11
	moreTableInit  = 12
	moreElemDrop   = 13
	moreTableCopy  = 14
	moreTableGrow  = 15
	moreTableSize  = 16
	moreTableFill  = 17
)

// bytesPerUnit is the binary logarithm of how much an instruction that moves memory moves
// for the price of another one.
const bytesPerUnit = 3

// part is a piece of a function that runs from its beginning as often as that is reached:
// the function without its loops, or a loop without those inside it.
type part struct {
	// at is where the meter goes.
	at   int
	cost int64
}

// function returns the body with its meter. The body's own locals are followed by two of
// the meter's: what is left (i64), and the size of what is moved (i32).
func (m *meter) function(parameters int, body []byte) ([]byte, error) {
	r := reader{b: body}
	groups := r.count()
	declared := r.b
	locals := uint64(parameters)
	for range groups {
		locals += uint64(r.u32())
		r.byte()
	}
	if r.err == nil && locals > maxLocals {
		return nil, fmt.Errorf("%d local variables, at most %d are allowed", locals, maxLocals)
	}
	declared = declared[:len(declared)-len(r.b)]
	code := r.b
	s := scan{m: m, r: &r, locals: uint32(locals), whole: len(code)}
	if err := s.run(); err != nil {
		return nil, err
	}
	out := append(appendU32(nil, uint32(groups+2)), declared...)
	out = append(out, 1, typeI64, 1, typeI32)
	done, next := 0, 0
	for next < len(s.parts) || len(s.moves) > 0 {
		// Both are in order.
		if len(s.moves) == 0 || next < len(s.parts) && s.parts[next].at <= s.moves[0] {
			p := s.parts[next]
			out = append(out, code[done:p.at]...)
			out = s.take(out, func(out []byte) []byte { return appendS64(append(out, opI64Const), p.cost) })
			done = p.at
			next++
			continue
		}
		at := s.moves[0]
		s.moves = s.moves[1:]
		out = append(out, code[done:at]...)
		out = appendU32(append(out, opLocalTee), s.locals+1)
		out = s.take(out, func(out []byte) []byte {
			out = appendU32(append(out, opLocalGet), s.locals+1)
			return append(out, opI64ExtendU, opI64Const, bytesPerUnit, opI64ShrU)
		})
		done = at
	}
	return append(out, code[done:]...), nil
}

// take appends what takes the number that cost pushes, and traps below zero.
func (s *scan) take(out []byte, cost func([]byte) []byte) []byte {
	out = appendU32(append(out, opGlobalGet), s.m.globals)
	out = cost(out)
	out = appendU32(append(out, opI64Sub, opLocalTee), s.locals)
	out = appendU32(append(out, opGlobalSet), s.m.globals)
	out = appendU32(append(out, opLocalGet), s.locals)
	return append(out, opI64Const, 0, opI64LtS, opIf, emptyBlock, opUnreachable, opEnd)
}

// scan finds the parts of a function, and the instructions whose cost depends on their
// operand.
type scan struct {
	m      *meter
	r      *reader
	locals uint32
	whole  int
	parts  []part
	moves  []int
}

func (s *scan) at() int { return s.whole - len(s.r.b) }

// run reads the function to its end.
func (s *scan) run() error {
	s.parts = []part{{}}
	open := []int{0} // the part of each block that is open
	for len(open) > 0 {
		at := s.at()
		in := open[len(open)-1]
		s.parts[in].cost++
		op := s.r.byte()
		if s.r.err != nil {
			return s.r.err
		}
		switch op {
		case opBlock, opIf:
			s.blockType()
			open = append(open, in)
		case opLoop:
			s.blockType()
			s.parts = append(s.parts, part{at: s.at()})
			open = append(open, len(s.parts)-1)
		case opEnd:
			open = open[:len(open)-1]
		default:
			if err := s.instruction(op, at); err != nil {
				return err
			}
		}
	}
	if len(s.r.b) > 0 {
		return s.r.or("there is something behind its end")
	}
	return s.r.err
}

// blockType is a type, none, or the number of a function's type.
func (s *scan) blockType() { s.r.leb(33) }

// instruction reads what belongs to one that is no block.
func (s *scan) instruction(op byte, at int) error {
	r := s.r
	switch {
	case op <= opUnreachable+1, op == opElse, op == opReturn, op == 0x1a, op == 0x1b: // nop, drop, select
	case op == opBr, op == opBrIf, op == opCall, op == opRefFunc, op == opTableGet, op == opTableSet:
		r.u32()
	case op == opBrTable:
		for range r.count() + 1 {
			r.u32()
		}
	case op == opCallTable:
		r.u32()
		r.u32()
	case op == opSelectOf:
		r.take(r.count())
	case op >= opLocalGet && op <= opLocalTee:
		if r.u32() >= s.locals {
			return r.or("it uses a local variable that it does not have")
		}
	case op == opGlobalGet, op == opGlobalSet:
		if r.u32() >= s.m.globals {
			return r.or("it uses a global that the program does not have") // the meter's, above all
		}
	case op >= opLoad && op <= opStore:
		if r.u32() >= 32 {
			return r.or("it names its memory, of which there is only one") // a bit of the alignment says so
		}
		r.u32()
	case op == opMemorySize, op == opMemoryGrow, op == opRefNull:
		r.byte()
	case op == opI32Const:
		r.leb(32)
	case op == opI64Const:
		r.leb(64)
	case op == opF32Const:
		r.take(4)
	case op == opF64Const:
		r.take(8)
	case op >= opPlain && op <= opPlainLast, op == opRefIsNull:
	case op == opMore:
		return s.more(r.u32(), at)
	case op == opVector:
		return errors.New("it computes with vectors, which modules may not; compile it without them (clang: -mno-simd128)")
	case op == opAtomic:
		return errors.New("it is for several threads, which modules do not have")
	default:
		return fmt.Errorf("instruction %#x is not allowed", op)
	}
	return r.err
}

func (s *scan) more(op uint32, at int) error {
	r := s.r
	switch {
	case op <= moreTruncate:
		return r.err
	case op == moreDataDrop, op == moreElemDrop, op == moreTableSize:
		r.u32()
		return r.err
	case op == moreTableGrow:
		return errors.New("its tables grow, which those of modules may not")
	case op == moreMemoryInit, op == moreMemoryCopy, op == moreTableInit, op == moreTableCopy:
		r.u32()
		r.u32()
	case op == moreMemoryFill, op == moreTableFill:
		r.u32()
	default:
		return r.or(fmt.Sprintf("instruction %#x %d is not allowed", opMore, op))
	}
	// All of these have their size on top of the stack.
	s.moves = append(s.moves, at)
	return r.err
}
