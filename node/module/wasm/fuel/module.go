package fuel

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// Global is the name of the exported i64 that holds the remaining fuel. It is
// negative after the program has run out.
const Global = "trivet_fuel"

// Program limits.
const (
	// maxTable limits the entries of a table, which take 8 bytes each.
	maxTable = 1 << 16
	// maxLocals is the implementation limit of the WebAssembly JavaScript API.
	maxLocals = 50000
)

// Section IDs from the WebAssembly specification.
const (
	customSection    = 0
	typeSection      = 1
	importSection    = 2
	functionSection  = 3
	tableSection     = 4
	memorySection    = 5
	globalSection    = 6
	exportSection    = 7
	startSection     = 8
	elementSection   = 9
	codeSection      = 10
	dataSection      = 11
	dataCountSection = 12
	tagSection       = 13
)

// sectionNames is indexed by ID.
var sectionNames = strings.Fields("custom type import function table memory global export start element code data data-count")

// Type and kind encodings from the WebAssembly specification.
const (
	typeI32, typeI64, typeFuncRef, typeExternRef, typeFunction = 0x7f, 0x7e, 0x70, 0x6f, 0x60

	kindFunction, kindTable, kindMemory, kindGlobal, kindTag = 0, 1, 2, 3, 4

	mutable = 1
)

var header = []byte{0, 'a', 's', 'm', 1, 0, 0, 0}

var errTruncated = errors.New("program is truncated")

// Meter returns an instrumented copy of program, and its source map. initial is the fuel
// available to the start function, which runs before the host can set [Global]. Meter
// fails if the program is malformed or uses an unsupported feature.
func Meter(program []byte, initial int64) ([]byte, *SourceMap, error) {
	rest, ok := bytes.CutPrefix(program, header)
	if !ok {
		return nil, nil, errors.New("not a WebAssembly version 1 binary")
	}
	m := meter{initial: initial, custom: make(map[string][]byte)}
	out, err := m.rewriteSections(rest)
	if err != nil {
		return nil, nil, err
	}
	source := newSourceMap(m.custom, m.pieces)
	if source.debug != nil {
		for _, s := range offsetSections {
			out = appendSection(out, customSection, append(appendU32(nil, uint32(len(s[0]))), s[0]+s[1]...))
		}
	}
	return out, source, nil
}

// rewriteSections returns the instrumented module, given all that follows the header.
func (m *meter) rewriteSections(sections []byte) ([]byte, error) {
	out := slices.Clone(header)
	r := reader{b: sections}
	last := 0
	for len(r.b) > 0 {
		id := r.byte()
		body := r.bytes(int(r.u32()))
		if r.err != nil {
			return nil, r.err
		}
		if id != customSection {
			// Insert the global and export sections in order if the module lacks them.
			at := sectionRank(id)
			if at <= last {
				return nil, fmt.Errorf("section %d is duplicated or out of order", id)
			}
			out = m.appendMissing(out, last, at)
			last = at
		}
		section, err := m.rewriteSection(id, body)
		if err != nil {
			return nil, err
		}
		if id != customSection || len(section) > 0 {
			out = appendSection(out, id, section)
		}
	}
	if m.bodies != len(m.functions) {
		return nil, fmt.Errorf("%d functions declared, but %d defined", len(m.functions), m.bodies)
	}
	return m.appendMissing(out, last, sectionRank(codeSection)), nil
}

// sectionRank returns the required relative position of a section. The data count
// section precedes the code section despite its higher ID.
func sectionRank(id byte) int {
	if id == dataCountSection {
		return 2*codeSection - 1
	}
	return 2 * int(id)
}

func appendSection(out []byte, id byte, body []byte) []byte {
	out = append(out, id)
	out = appendU32(out, uint32(len(body)))
	return append(out, body...)
}

// A signature counts the parameters and results of a function or block.
type signature struct{ params, results int }

// meter holds the state collected from the sections read so far.
type meter struct {
	initial int64
	types   []signature
	// imports and functions hold the types of the imported and of the defined functions.
	imports, functions []signature
	// globals counts imported and defined globals, and so is the index of the fuel
	// global.
	globals        uint32
	mutableGlobals int
	bodies         int
	// custom holds the custom sections by name, and pieces the code that has been copied.
	custom map[string][]byte
	pieces []piece
}

// appendMissing appends the global and export sections if their ranks lie strictly
// between after and before.
func (m *meter) appendMissing(out []byte, after, before int) []byte {
	if at := sectionRank(globalSection); after < at && at < before {
		out = appendSection(out, globalSection, m.withGlobal(0, nil))
	}
	if at := sectionRank(exportSection); after < at && at < before {
		out = appendSection(out, exportSection, m.withExport(0, nil))
	}
	return out
}

// withGlobal returns a global section body with the n given entries and the fuel
// global.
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

// rewriteSection returns the new body of a section. It reads the section to its end: the runtime
// allocates a vector before it checks the length, and would take bytes that are left over for the
// start of what the meter appends.
func (m *meter) rewriteSection(id byte, body []byte) ([]byte, error) {
	r := reader{b: body}
	var err error
	switch id {
	case customSection:
		title := string(r.bytes(r.count()))
		if r.err != nil || !utf8.ValidString(title) {
			return nil, r.errOr("the name of a custom section is not UTF-8")
		}
		m.custom[title] = r.b
		return functionNames(title, &r), nil
	case typeSection:
		err = m.readTypes(&r)
	case importSection:
		err = m.readImports(&r)
	case functionSection:
		for range r.count() {
			m.functions = append(m.functions, m.readType(&r))
		}
	case tableSection:
		body, err = limitTables(&r)
	case memorySection:
		if n := r.count(); n > 1 {
			err = unsupported("multiple memories")
		} else if n == 1 {
			r.limits()
		}
	case globalSection:
		body = m.rewriteGlobals(&r)
	case elementSection:
		r.skipElements()
	case exportSection:
		body, err = m.rewriteExports(&r)
	case codeSection:
		body, err = m.rewriteCode(&r)
	case startSection, dataCountSection:
		r.u32() // these have a number, and no vector
	case dataSection:
		r.skipData()
	case tagSection:
		return nil, unsupported("exception handling")
	default:
		return nil, fmt.Errorf("unknown section %d", id)
	}
	if err == nil && len(r.b) > 0 {
		err = fmt.Errorf("%s section has trailing bytes after its last entry", sectionNames[id])
	}
	return body, cmp.Or(err, r.err)
}

// readTypes records the function types.
func (m *meter) readTypes(r *reader) error {
	for range r.count() {
		if r.byte() != typeFunction {
			return cmp.Or(r.err, unsupported("garbage-collected types"))
		}
		m.types = append(m.types, signature{r.valueTypes(), r.valueTypes()})
	}
	return nil
}

// readType reads the index of a function type, and returns that type.
func (m *meter) readType(r *reader) signature { return m.findType(r, uint64(r.u32())) }

// findType returns the function type at index, or fails r.
func (m *meter) findType(r *reader, index uint64) signature {
	if index >= uint64(len(m.types)) {
		r.fail(errors.New("function type index out of range"))
		return signature{}
	}
	return m.types[index]
}

// readFunction reads the index of a function, and returns its type.
func (m *meter) readFunction(r *reader) signature {
	index, imported := uint64(r.u32()), uint64(len(m.imports))
	switch {
	case index < imported:
		return m.imports[index]
	case index-imported < uint64(len(m.functions)):
		return m.functions[index-imported]
	}
	r.fail(errors.New("function index out of range"))
	return signature{}
}

// readGlobalType counts a global.
func (m *meter) readGlobalType(r *reader) {
	r.valueType()
	if r.byte() == mutable {
		m.mutableGlobals++
	}
	m.globals++
}

// rewriteGlobals returns the body of the global section with the fuel global added.
func (m *meter) rewriteGlobals(r *reader) []byte {
	n := uint32(r.count())
	entries := r.b
	for range n {
		m.readGlobalType(r)
		r.skipConstExpr()
	}
	return m.withGlobal(n, entries)
}

// readImports records the imported functions and globals.
func (m *meter) readImports(r *reader) error {
	for range r.count() {
		r.bytes(r.count()) // module name
		r.bytes(r.count()) // field name
		switch r.byte() {
		case kindFunction:
			m.imports = append(m.imports, m.readType(r))
		case kindTable:
			r.valueType()
			r.limits()
		case kindMemory:
			r.limits()
		case kindGlobal:
			m.readGlobalType(r) // imported globals come first in the index space
		case kindTag:
			return unsupported("exception handling")
		default:
			return r.errOr("unknown import kind")
		}
	}
	return nil
}

// limitTables returns the body of the table section with a maximum for each table, at which table.grow fails.
func limitTables(r *reader) ([]byte, error) {
	const hasMaximum = 1
	n := r.count()
	out := appendU32(nil, uint32(n))
	for range n {
		t := r.valueType()
		if t != typeFuncRef && t != typeExternRef {
			return nil, r.errOr("unknown table element type")
		}
		minSize, maxSize := r.limits()
		if minSize > maxTable {
			return nil, fmt.Errorf("table has %d entries, limit is %d", minSize, maxTable)
		}
		out = appendU32(appendU32(append(out, t, hasMaximum), minSize), min(maxSize, maxTable))
	}
	return out, r.err
}

// rewriteExports returns the body of the export section with the fuel global added.
func (m *meter) rewriteExports(r *reader) ([]byte, error) {
	n := uint32(r.count())
	entries := r.b
	for range n {
		name := r.bytes(r.count())
		if kind, index := r.byte(), r.u32(); r.err != nil || (kind == kindGlobal && index >= m.globals) {
			return nil, r.errOr("global index out of range") // protects the fuel global
		}
		if string(name) == Global {
			return nil, fmt.Errorf("program exports the reserved name %s", Global)
		}
	}
	return m.withExport(n, entries), r.err
}

// functionNames reduces a custom section to the function names used in stack
// traces. It returns nil if there are none.
func functionNames(title string, r *reader) []byte {
	const functions = 1
	if title != "name" {
		return nil
	}
	for len(r.b) > 0 {
		id, body := r.byte(), r.bytes(r.count())
		if id != functions {
			continue
		}
		list := reader{b: body}
		for range list.count() {
			list.u32()
			list.bytes(list.count())
		}
		if list.err != nil || len(list.b) > 0 {
			return nil
		}
		out := append(appendU32(nil, uint32(len(title))), title...)
		return append(appendU32(append(out, functions), uint32(len(body))), body...)
	}
	return nil
}

// rewriteCode instruments every function body.
func (m *meter) rewriteCode(r *reader) ([]byte, error) {
	size := len(r.b)
	n := r.count()
	if r.err == nil && n != len(m.functions) {
		return nil, fmt.Errorf("%d functions declared, but %d defined", len(m.functions), n)
	}
	out := appendU32(nil, uint32(n))
	for i := range n {
		body := r.bytes(r.count())
		if r.err != nil {
			return nil, r.err
		}
		f, pieces, err := m.rewriteFunction(m.functions[i].params, body)
		if err != nil {
			return nil, fmt.Errorf("function %d: %w", i, err)
		}
		out = append(appendU32(out, uint32(len(f))), f...)
		for _, p := range pieces {
			m.pieces = append(m.pieces, piece{len(out) - len(f) + p.metered, size - len(r.b) - len(body) + p.original, p.size})
		}
	}
	m.bodies = n
	return out, r.err
}
