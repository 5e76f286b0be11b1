package fuel

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
)

// Global is the export that holds what is left, an i64. Below zero: the program was
// stopped.
const Global = "trivet_fuel"

// Limits of a program.
const (
	// maxTable is the most entries that a table may have. Each takes 8 bytes.
	maxTable = 1 << 16
	// maxLocals is the standard's recommendation for runtimes.
	maxLocals = 50000
)

// Sections of a module, by the standard's numbers.
const (
	customSection    = 0
	typeSection      = 1
	importSection    = 2
	functionSection  = 3
	tableSection     = 4
	globalSection    = 6
	exportSection    = 7
	elementSection   = 9
	codeSection      = 10
	dataCountSection = 12
)

// Types, kinds and forms, by the standard's numbers.
const (
	typeI32, typeI64, typeFuncRef, typeExternRef = 0x7f, 0x7e, 0x70, 0x6f

	kindFunction, kindTable, kindMemory, kindGlobal = 0, 1, 2, 3

	mutable = 1
)

var header = []byte{0, 'a', 's', 'm', 1, 0, 0, 0}

// errShort: the program ends in the middle of something.
var errShort = errors.New("the program is truncated")

// Meter returns the program with its meter, which holds initial when an instance is
// made: a start function runs before anybody can fill it. The error says what is not
// allowed, or where the program is damaged.
func Meter(program []byte, initial int64) ([]byte, error) {
	rest, ok := bytes.CutPrefix(program, header)
	if !ok {
		return nil, errors.New("this is no WebAssembly program of version 1")
	}
	m := meter{initial: initial}
	out := slices.Clone(header)
	r := reader{b: rest}
	last := 0
	for len(r.b) > 0 {
		id := r.byte()
		body := r.take(int(r.u32()))
		if r.err != nil {
			return nil, r.err
		}
		if id != customSection {
			// A module without globals or exports gets its section where it belongs.
			at := order(id)
			if at <= last {
				return nil, fmt.Errorf("section %d is twice there or out of order", id)
			}
			out = m.missing(out, last, at)
			last = at
		}
		section, err := m.section(id, body)
		if err != nil {
			return nil, err
		}
		if id != customSection || len(section) > 0 {
			out = appendSection(out, id, section)
		}
	}
	if m.bodies != len(m.functions) {
		return nil, fmt.Errorf("%d functions are declared, %d are there", len(m.functions), m.bodies)
	}
	return m.missing(out, last, order(codeSection)), nil
}

// order is where a section belongs. The count of data comes before the code, although its
// number is higher.
func order(id byte) int {
	switch {
	case id == dataCountSection:
		return 2*codeSection - 1
	default:
		return 2 * int(id)
	}
}

func appendSection(out []byte, id byte, body []byte) []byte {
	out = append(out, id)
	out = appendU32(out, uint32(len(body)))
	return append(out, body...)
}

// meter is what is known of a module so far.
type meter struct {
	initial int64
	// types are the numbers of parameters.
	types []int
	// functions are the types of those that are defined here.
	functions []uint32
	// globals counts the module's own ones and those it imports: the meter's is the next.
	globals uint32
	bodies  int
}

// missing adds the sections between two places that the meter needs and the module
// does not have.
func (m *meter) missing(out []byte, after, before int) []byte {
	if at := order(globalSection); after < at && at < before {
		out = appendSection(out, globalSection, m.withGlobal(0, nil))
	}
	if at := order(exportSection); after < at && at < before {
		out = appendSection(out, exportSection, m.withExport(0, nil))
	}
	return out
}

// withGlobal and withExport are sections with n entries and the meter's.
func (m *meter) withGlobal(n uint32, entries []byte) []byte {
	out := append(appendU32(nil, n+1), entries...)
	out = append(out, typeI64, mutable, opI64Const)
	return append(appendS64(out, m.initial), opEnd)
}

func (m *meter) withExport(n uint32, entries []byte) []byte {
	out := append(appendU32(nil, n+1), entries...)
	out = append(appendU32(out, uint32(len(Global))), Global...)
	return appendU32(append(out, kindGlobal), m.globals)
}

// section reads one and returns what takes its place. It looks at all numbers of things:
// the runtime makes room for as many before it looks whether they are there.
func (m *meter) section(id byte, body []byte) ([]byte, error) {
	r := reader{b: body}
	switch id {
	case customSection:
		return names(&r), nil
	case typeSection:
		for range r.count() {
			if r.byte() != 0x60 {
				return nil, r.or("the program has types that are no functions")
			}
			n := r.count()
			r.take(n)
			r.take(r.count())
			m.types = append(m.types, n)
		}
	case importSection:
		for range r.count() {
			r.take(r.count()) // of which module
			r.take(r.count())
			switch r.byte() {
			case kindFunction:
				r.u32()
			case kindTable:
				r.byte()
				if err := r.table(); err != nil {
					return nil, err
				}
			case kindMemory:
				r.limits()
			case kindGlobal:
				r.take(2)
				m.globals++
			default:
				return nil, r.or("the program imports something unknown")
			}
		}
	case functionSection:
		for range r.count() {
			t := r.u32()
			if int(t) >= len(m.types) {
				return nil, r.or("a function has a type that is not there")
			}
			m.functions = append(m.functions, t)
		}
	case tableSection:
		for range r.count() {
			if t := r.byte(); t != typeFuncRef && t != typeExternRef {
				return nil, r.or("the program has a table of something unknown")
			}
			if err := r.table(); err != nil {
				return nil, err
			}
		}
	case globalSection:
		n := uint32(r.count())
		m.globals += n
		return m.withGlobal(n, r.b), r.err
	case elementSection:
		r.elements()
	case exportSection:
		n := uint32(r.count())
		entries := r.b
		for range n {
			name := r.take(r.count())
			r.byte()
			r.u32()
			if r.err != nil {
				return nil, r.err
			}
			if string(name) == Global {
				return nil, fmt.Errorf("the program exports %s itself", Global)
			}
		}
		return m.withExport(n, entries), r.err
	case codeSection:
		return m.code(&r)
	default:
		r.count()
	}
	return body, r.err
}

// names returns what a custom section says about the names of functions, which stack
// traces show; nil: nothing. The rest of such sections is of no use here.
func names(r *reader) []byte {
	const title, functions = "name", 1
	if string(r.take(r.count())) != title {
		return nil
	}
	for len(r.b) > 0 {
		id, body := r.byte(), r.take(r.count())
		if id != functions {
			continue
		}
		list := reader{b: body}
		for range list.count() {
			list.u32()
			list.take(list.count())
		}
		if list.err != nil || len(list.b) > 0 {
			return nil
		}
		out := append(appendU32(nil, uint32(len(title))), title...)
		return append(appendU32(append(out, functions), uint32(len(body))), body...)
	}
	return nil
}

// code rewrites all functions.
func (m *meter) code(r *reader) ([]byte, error) {
	n := r.count()
	if r.err == nil && n != len(m.functions) {
		return nil, fmt.Errorf("%d functions are declared, %d are there", len(m.functions), n)
	}
	out := appendU32(nil, uint32(n))
	for i := range n {
		body := r.take(r.count())
		if r.err != nil {
			return nil, r.err
		}
		f, err := m.function(m.types[m.functions[i]], body)
		if err != nil {
			return nil, fmt.Errorf("function %d of the program: %w", i, err)
		}
		out = append(appendU32(out, uint32(len(f))), f...)
	}
	if len(r.b) > 0 {
		return nil, errors.New("there is something behind the last function")
	}
	m.bodies = n
	return out, r.err
}
