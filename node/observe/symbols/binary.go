//go:build linux

package symbols

import (
	"bytes"
	"cmp"
	"debug/elf"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"
	"strconv"
	"strings"
)

const (
	// maxTableBytes limits each table that a [Binary] searches.
	maxTableBytes = 256 << 20
	// maxDefinitions limits the static functions that may share a name.
	maxDefinitions = 32
	// maxSpellings limits the places at which a string table holds the wanted names.
	maxSpellings = 4096
	// chunkSize is the unit in which tables are read.
	chunkSize = 64 << 10
	// versionHidden marks a symbol version other than the default in .gnu.version.
	versionHidden = 0x8000
)

// Errors of [OpenBinary] for files that are valid, but of another kind.
var (
	ErrNotELF   = errors.New("not an ELF file")
	ErrNot64Bit = errors.New("not a 64-bit little-endian file")
)

// goSections identify Go code. They survive stripping and external linking.
var goSections = []string{".noptrdata", ".go.buildinfo", ".gopclntab"}

// A Binary finds the functions of an untrusted executable or library by name. It reads
// tables in small pieces and keeps none of them.
type Binary struct {
	Machine elf.Machine
	// HasGo reports that the file contains Go code.
	HasGo bool

	f, debug *elfFile // debug may be nil
}

// A Function is a range of a file's executable code.
type Function struct {
	// Offset is the position in the file. Size is in bytes, may include padding, and is 0 if
	// it is unknown.
	Offset, Size uint64
	// Indirect marks the resolver of a function whose implementation is chosen at run time.
	Indirect bool
}

// OpenBinary reads the headers of a file.
func OpenBinary(r io.ReaderAt) (*Binary, error) {
	const machineAt = 18
	var header [machineAt + 2]byte
	switch _, err := r.ReadAt(header[:], 0); {
	case err != nil && !errors.Is(err, io.EOF):
		return nil, err
	case !bytes.HasPrefix(header[:], []byte(elf.ELFMAG)):
		return nil, ErrNotELF
	case elf.Class(header[elf.EI_CLASS]) != elf.ELFCLASS64 || elf.Data(header[elf.EI_DATA]) != elf.ELFDATA2LSB:
		return nil, ErrNot64Bit
	}
	f, err := openELF(r)
	if err != nil {
		return nil, err
	}
	hasGo := slices.ContainsFunc(goSections, func(name string) bool { return f.sections[name] != extent{} })
	return &Binary{Machine: elf.Machine(order.Uint16(header[machineAt:])), HasGo: hasGo, f: f}, nil
}

// A definition is a symbol or an entry of the Go function table.
type definition struct {
	name string
	symbol
}

// Find returns the distinct definitions of the given names that the file has. It takes each
// name from the first table that defines it: the exported symbols, the other symbols, which
// may be in a debug file, or the function table of Go 1.18 or later, which survives stripping.
// Names of C++ and Rust must be mangled.
func (b *Binary) Find(names ...string) (map[string][]Function, error) {
	f, found := b.f, make(map[string][]Function)
	for _, search := range []func(names []string, visit func(definition)){
		func(names []string, visit func(definition)) {
			f.findSymbols(f.sections[".dynsym"], f.sections[".dynstr"], f.sections[".gnu.version"], names, visit)
		},
		func(names []string, visit func(definition)) {
			full := cmp.Or(b.debug, f)
			full.findSymbols(full.sections[".symtab"], full.sections[".strtab"], extent{}, names, visit)
			f.err = cmp.Or(f.err, full.err)
		},
		f.findGoFunctions,
	} {
		names = slices.DeleteFunc(slices.Clone(names), func(name string) bool { return found[name] != nil })
		if len(names) == 0 || f.err != nil {
			break
		}
		search(names, func(d definition) { found[d.name] = f.appendFunction(found[d.name], d) })
	}
	return found, f.err
}

// FindAt returns the function that contains a file offset, according to the unwind table,
// which survives stripping.
func (b *Binary) FindAt(offset uint64) (fn Function, ok bool) {
	f := b.f
	i := slices.IndexFunc(f.segments, func(s extent) bool { return offset-s.offset < s.size })
	if i < 0 {
		return fn, false
	}
	s := f.segments[i]
	q := &query{address: offset - s.offset + s.address, bias: s.address - s.offset, span: span{start: s.address, end: s.address + s.size}}
	f.findEntry(q)
	return Function{Offset: q.entry, Size: q.end - q.start}, f.err == nil && q.entry != 0 && q.entry == q.start-q.bias
}

// ParseAddress returns the file offset that a name such as "0x11b0" or "app+0x11b0" stands
// for. The second form is that of a stack, and must name the file at binary.
func ParseAddress(binary, name string) (offset uint64, ok bool) {
	if i := strings.LastIndexByte(name, '+'); i >= 0 {
		// A stack has the name after symbolic links, such as libz.so.1.3 for libz.
		version, same := strings.CutPrefix(name[:i], path.Base(binary))
		if !same || (version != "" && version[0] != '.') {
			return 0, false
		}
		name = name[i+1:]
	}
	offset, err := strconv.ParseUint(name, 0, 64)
	return offset, err == nil && strings.HasPrefix(name, "0x")
}

func (f *elfFile) fail(format string, args ...any) {
	if f.err == nil {
		f.err = fmt.Errorf(format, args...)
	}
}

func (f *elfFile) appendFunction(list []Function, d definition) []Function {
	i := slices.IndexFunc(f.segments, func(s extent) bool { return d.start-s.address < s.size && d.size <= s.size-(d.start-s.address) })
	if i < 0 {
		f.fail("function %s is outside the file's code", d.name)
		return list
	}
	fn := Function{
		Offset:   d.start - f.segments[i].address + f.segments[i].offset,
		Size:     d.size,
		Indirect: elf.ST_TYPE(d.info) == elf.STT_GNU_IFUNC,
	}
	switch {
	case slices.ContainsFunc(list, func(other Function) bool { return other.Offset == fn.Offset }):
		return list
	case len(list) == maxDefinitions:
		f.fail("more than %d functions are named %s", maxDefinitions, d.name)
		return list
	}
	return append(list, fn)
}

// scan calls visit with pieces of a table that start at multiples of step, and that
// extend into the next piece by overlap.
func (f *elfFile) scan(table extent, step, overlap uint64, visit func(at uint64, piece []byte)) {
	if table.size > maxTableBytes {
		f.fail("a table exceeds %d MiB", maxTableBytes>>20)
	}
	buf := make([]byte, min(table.size, step+overlap))
	for at := uint64(0); at < table.size && f.err == nil; at += step {
		piece := f.fill(buf[:min(table.size-at, step+overlap)], table.offset+at)
		if f.err == nil {
			visit(at, piece)
		}
	}
}

// scanEntries calls visit for each entry of a table.
func (f *elfFile) scanEntries(table extent, size uint64, visit func(index uint64, entry []byte)) {
	f.scan(table, chunkSize/size*size, 0, func(at uint64, piece []byte) {
		for i := at / size; uint64(len(piece)) >= size && f.err == nil; i++ {
			visit(i, piece[:size])
			piece = piece[size:]
		}
	})
}

// findStrings returns the offsets at which a string table holds one of the names. Linkers
// may store a name as the end of a longer one.
func (f *elfFile) findStrings(table extent, names []string) map[uint32]string {
	offsets := make(map[uint32]string)
	f.scan(table, chunkSize, maxSymbol, func(at uint64, piece []byte) {
		for _, name := range names {
			text := []byte(name + "\x00")
			for start := 0; len(offsets) <= maxSpellings; start++ {
				i := bytes.Index(piece[start:], text)
				if i < 0 {
					break
				}
				start += i
				offsets[uint32(at)+uint32(start)] = name
			}
		}
		if len(offsets) > maxSpellings {
			f.fail("more than %d names end like the function's", maxSpellings)
		}
	})
	return offsets
}

func (f *elfFile) findSymbols(table, text, versions extent, names []string, visit func(definition)) {
	offsets := f.findStrings(text, names)
	if len(offsets) == 0 {
		return
	}
	f.scanEntries(table, elf.Sym64Size, func(i uint64, entry []byte) {
		name, wanted := offsets[order.Uint32(entry)]
		if !wanted {
			return
		}
		s, defined := f.parseSymbol(entry)
		if kind := elf.ST_TYPE(s.info); !defined || (kind != elf.STT_FUNC && kind != elf.STT_GNU_IFUNC) {
			return
		}
		// Old versions often call the default one, which would count a call twice.
		hidden := 2*i < versions.size && order.Uint16(f.read(versions.offset+2*i, 2))&versionHidden != 0
		if !hidden {
			visit(definition{name, s})
		}
	})
}

func (f *elfFile) findGoFunctions(names []string, visit func(definition)) {
	t := openGoTable(f)
	qualified := slices.ContainsFunc(names, func(name string) bool { return strings.Contains(name, ".") })
	if t == nil || !qualified {
		return
	}
	offsets := f.findStrings(extent{offset: t.section.offset + t.names, size: t.namesSize}, names)
	if len(offsets) == 0 {
		return
	}
	// The _func records are in the order of the entries, so one piece serves many of them.
	var pieceAt uint64
	var piece []byte
	buf, end := make([]byte, chunkSize), t.section.offset+t.section.size
	f.scanEntries(extent{offset: t.funcs, size: 8 * t.count}, 8, func(i uint64, entry []byte) {
		at := t.funcs + uint64(order.Uint32(entry[4:])) + 4 // _func.nameOff
		if at < pieceAt || at >= end || end-at < 4 {
			f.err = errMalformed
			return
		}
		if at-pieceAt+4 > uint64(len(piece)) {
			pieceAt, piece = at, f.fill(buf[:min(end-at, chunkSize)], at)
		}
		if name, wanted := offsets[order.Uint32(piece[at-pieceAt:])]; wanted {
			start := uint64(order.Uint32(entry))
			visit(definition{name, symbol{start: t.text + start, size: t.readEntry(i+1) - start}})
		}
	})
}
