package fuel

import (
	"errors"
	"fmt"
)

// reader takes a program apart. After an error it returns zeros; loops over counts end
// because a count is never more than what is left.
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

// or returns the first error, or one with that text.
func (r *reader) or(text string) error {
	if r.err != nil {
		return r.err
	}
	return errors.New(text)
}

func (r *reader) byte() byte {
	if len(r.b) == 0 {
		r.fail(errShort)
		return 0
	}
	c := r.b[0]
	r.b = r.b[1:]
	return c
}

func (r *reader) take(n int) []byte {
	if n < 0 || n > len(r.b) {
		r.fail(errShort)
		return nil
	}
	out := r.b[:n]
	r.b = r.b[n:]
	return out
}

// leb returns a number of at most that many bits, without its sign.
func (r *reader) leb(bits uint) (v uint64) {
	for shift := uint(0); shift < bits; shift += 7 {
		c := r.byte()
		v |= uint64(c&0x7f) << shift
		if c&0x80 == 0 {
			return v
		}
	}
	r.fail(errors.New("the program has a number that is too long"))
	return 0
}

func (r *reader) u32() uint32 {
	v := r.leb(32)
	if v > 1<<32-1 {
		r.fail(errors.New("the program has a number that is too large"))
		return 0
	}
	return uint32(v)
}

// count is that of things that take a byte each at least.
func (r *reader) count() int {
	n := int(r.u32())
	if n > len(r.b) {
		r.fail(errShort)
		return 0
	}
	return n
}

// limits returns the smallest size of a table or memory, and the largest or zero.
func (r *reader) limits() (least, most uint32) {
	switch r.byte() {
	case 0:
		return r.u32(), 0
	case 1:
		return r.u32(), r.u32()
	default:
		r.fail(errors.New("the program shares memory between threads"))
		return 0, 0
	}
}

func (r *reader) table() error {
	if least, _ := r.limits(); least > maxTable {
		return fmt.Errorf("a table has %d entries, at most %d are allowed", least, maxTable)
	}
	return r.err
}

// elements reads what tables begin with. Its forms are told by three bits: whether it is
// for no table (or only declared), whether a table or a kind is named, and whether there are
// expressions instead of functions.
func (r *reader) elements() {
	for range r.count() {
		form := r.u32()
		if form > 7 {
			r.fail(errors.New("the program has elements of an unknown form"))
			return
		}
		passive, named, expressions := form&1 != 0, form&2 != 0, form&4 != 0
		if !passive {
			if named {
				r.u32()
			}
			r.constant()
		}
		if passive || named {
			r.byte()
		}
		for range r.count() {
			if expressions {
				r.constant()
			} else {
				r.u32()
			}
		}
	}
}

// constant reads an expression that is one.
func (r *reader) constant() {
	for r.err == nil {
		switch op := r.byte(); op {
		case opEnd:
			return
		case opI32Const:
			r.leb(32)
		case opI64Const:
			r.leb(64)
		case opGlobalGet, opRefFunc:
			r.u32()
		case opRefNull:
			r.byte()
		default:
			r.fail(fmt.Errorf("%#x is not constant", op))
		}
	}
}

func appendU32(b []byte, v uint32) []byte {
	for v >= 0x80 {
		b = append(b, byte(v)|0x80)
		v >>= 7
	}
	return append(b, byte(v))
}

func appendS64(b []byte, v int64) []byte {
	for {
		c := byte(v & 0x7f)
		v >>= 7
		if v == 0 && c&0x40 == 0 || v == -1 && c&0x40 != 0 {
			return append(b, c)
		}
		b = append(b, c|0x80)
	}
}
