//go:build linux

package symbols

import (
	"cmp"
	"sort"
)

// These constants describe pcHeader and moduledata in the Go runtime's symtab.go.
const (
	go118Magic, go120Magic = 0xfffffff0, 0xfffffff1
	// Positions of the words that follow the first 8 bytes of pcHeader.
	headerCount, headerText, headerNames, headerUnits, headerFuncs = 0, 2, 3, 4, 7
	// Position of the word moduledata.text.
	moduleText = 22
)

// A goTable searches the function table of a program built by Go 1.18 or later. The
// table is sorted and survives stripping.
type goTable struct {
	f       *elfFile
	section extent
	count   uint64
	// text and end are the addresses of the Go code.
	text, end uint64
	// names is an offset in the section, and funcs an offset in the file.
	names, funcs uint64
	namesSize    uint64
}

// openGoTable returns nil if f has no usable table.
func openGoTable(f *elfFile) *goTable {
	const headerSize = 8 + 8*8
	section := cmp.Or(f.sections[".gopclntab"], f.sections[".data.rel.ro.gopclntab"])
	if section.size < headerSize {
		return nil
	}
	header := f.read(section.offset, headerSize)
	words := header[8:]
	t := &goTable{
		f: f, section: section, count: f.wordAt(words, headerCount), text: f.wordAt(words, headerText),
		names: f.wordAt(words, headerNames), funcs: section.offset + f.wordAt(words, headerFuncs),
	}
	t.namesSize = f.wordAt(words, headerUnits) - t.names
	magic := order.Uint32(header)
	supported := magic == go118Magic || magic == go120Magic
	if !supported || t.count > maxSymbols {
		return nil
	}
	// Since Go 1.26 only moduledata has the address.
	if module := f.sections[".go.module"]; t.text == 0 && module.size > moduleText*f.word {
		t.text = f.wordAt(f.read(module.offset+moduleText*f.word, f.word), 0)
	}
	// It may also be left to the dynamic linker. The address of .text is only right if
	// the section has no C code.
	const maxPadding = 64
	size := t.readEntry(t.count)
	if text := f.sections[".text"]; t.text == 0 && text.size-size <= maxPadding {
		t.text = text.address
	}
	t.end = t.text + size
	if t.text == 0 {
		return nil
	}
	return t
}

// readEntry returns the distance of function i from t.text.
func (t *goTable) readEntry(i uint64) uint64 { return t.f.readUint32(t.funcs + 8*i) }

// resolve answers q if its address is in Go code.
func (t *goTable) resolve(q *query) bool {
	first := t.text + t.readEntry(0)
	q.narrow(first)
	q.narrow(t.end)
	if q.address < first || q.address >= t.end {
		return false
	}
	i := uint64(sort.Search(int(t.count), func(i int) bool { return q.address < t.text+t.readEntry(uint64(i)+1) }))
	q.narrow(t.text + t.readEntry(i))
	q.narrow(t.text + t.readEntry(i+1))
	// The second half of an entry locates a _func, whose second field locates the name.
	info := t.funcs + t.f.readUint32(t.funcs+8*i+4)
	q.name = t.f.readName(t.section, t.names+t.f.readUint32(info+4))
	return true
}
