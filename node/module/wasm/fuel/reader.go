package fuel

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
)

// A reader decodes the WebAssembly binary format. After the first error, all reads
// return zero values.
type reader struct {
	b   []byte
	err error
}

func (r *reader) fail(err error) {
	if r.err == nil {
		r.err = err
	}
	r.b = nil
}

// errOr returns the read error if there is one, or else a new error with the given
// text.
func (r *reader) errOr(text string) error {
	if r.err != nil {
		return r.err
	}
	return errors.New(text)
}

func (r *reader) byte() byte {
	if len(r.b) == 0 {
		r.fail(errTruncated)
		return 0
	}
	c := r.b[0]
	r.b = r.b[1:]
	return c
}

func (r *reader) bytes(n int) []byte {
	if n < 0 || n > len(r.b) {
		r.fail(errTruncated)
		return nil
	}
	out := r.b[:n]
	r.b = r.b[n:]
	return out
}

// leb reads a LEB128 integer of at most the given width, without sign extension.
func (r *reader) leb(bits uint) (v uint64) {
	for shift := uint(0); shift < bits; shift += 7 {
		c := r.byte()
		v |= uint64(c&0x7f) << shift
		if c&0x80 == 0 {
			return v
		}
	}
	r.fail(errors.New("integer encoding is too long"))
	return 0
}

func (r *reader) u32() uint32 {
	v := r.leb(32)
	if v > 1<<32-1 {
		r.fail(errors.New("integer overflows 32 bits"))
		return 0
	}
	return uint32(v)
}

// count reads a vector length, which cannot exceed the number of remaining bytes.
func (r *reader) count() int {
	n := int(r.u32())
	if n > len(r.b) {
		r.fail(errTruncated)
		return 0
	}
	return n
}

// limits reads the size limits of a table or memory. An absent maximum is the largest number.
func (r *reader) limits() (minSize, maxSize uint32) {
	switch r.byte() {
	case 0:
		return r.u32(), math.MaxUint32
	case 1:
		return r.u32(), r.u32()
	case 2, 3:
		r.fail(unsupported("memory shared between threads"))
	case 4, 5, 6, 7:
		r.fail(unsupported("64-bit addresses"))
	default:
		r.fail(errors.New("unknown encoding of limits"))
	}
	return 0, 0
}

// isTypedReference reports whether the byte starts a reference type that is longer than one byte.
func isTypedReference(t byte) bool { return t == 0x63 || t == 0x64 }

func (r *reader) valueType() byte {
	t := r.byte()
	if isTypedReference(t) {
		r.fail(unsupported("typed function references"))
	}
	return t
}

// valueTypes skips a vector of types, and returns its length.
func (r *reader) valueTypes() int {
	n := r.count()
	for range n {
		r.valueType()
	}
	return n
}

// skipMemoryArgument skips the alignment and the offset of a load or store.
func (r *reader) skipMemoryArgument() {
	const hasMemoryIndex = 1 << 6
	if r.u32()&hasMemoryIndex != 0 {
		r.fail(unsupported("multiple memories"))
	}
	r.u32()
}

func (r *reader) skipVectorImmediates(op uint32) {
	switch {
	case op <= vectorStore, op == vectorLoad32Zero, op == vectorLoad64Zero:
		r.skipMemoryArgument()
	case op == vectorConst, op == vectorShuffle:
		r.bytes(vectorBytes)
	case op >= vectorLaneFirst && op <= vectorLaneLast:
		r.byte()
	case op >= vectorMemoryLaneFirst && op <= vectorMemoryLaneLast:
		r.skipMemoryArgument()
		r.byte()
	case op > vectorLast:
		r.fail(unsupported("relaxed SIMD"))
	}
}

// skipElements skips an element section.
func (r *reader) skipElements() {
	for range r.count() {
		form := r.u32()
		if form > 7 {
			r.fail(errors.New("unknown element segment encoding"))
			return
		}
		r.skipSegment(form)
	}
}

// skipSegment skips an element segment. The three bits of form select its encoding: passive or
// declarative, explicit table index, and expressions instead of function indexes.
func (r *reader) skipSegment(form uint32) {
	passive, named, expressions := form&1 != 0, form&2 != 0, form&4 != 0
	if !passive {
		if named {
			r.u32()
		}
		r.skipConstExpr()
	}
	if passive || named {
		r.valueType()
	}
	for range r.count() {
		if expressions {
			r.skipConstExpr()
		} else {
			r.u32()
		}
	}
}

// skipData skips a data section.
func (r *reader) skipData() {
	const active, passive, activeWithMemory = 0, 1, 2
	for range r.count() {
		switch r.u32() {
		case active:
			r.skipConstExpr()
		case passive:
		case activeWithMemory:
			r.u32()
			r.skipConstExpr()
		default:
			r.fail(errors.New("unknown data segment encoding"))
		}
		r.bytes(r.count())
	}
}

// skipConstExpr skips a constant expression.
func (r *reader) skipConstExpr() {
	for r.err == nil {
		switch op := r.byte(); op {
		case opEnd:
			return
		case opI32Const:
			r.leb(32)
		case opI64Const:
			r.leb(64)
		case opF32Const:
			r.bytes(4)
		case opF64Const:
			r.bytes(8)
		case opVector:
			r.skipVectorImmediates(r.u32())
		case opGlobalGet, opRefFunc:
			r.u32()
		case opRefNull:
			r.byte()
		default:
			r.fail(fmt.Errorf("instruction %#x is not allowed in a constant expression", op))
		}
	}
}

func appendU32(b []byte, v uint32) []byte { return binary.AppendUvarint(b, uint64(v)) }

func appendS64(b []byte, v int64) []byte {
	for {
		c := byte(v & 0x7f)
		v >>= 7
		// The last byte is the one whose sign bit extends to the rest of the value.
		negative := c&0x40 != 0
		if (v == 0 && !negative) || (v == -1 && negative) {
			return append(b, c)
		}
		b = append(b, c|0x80)
	}
}
