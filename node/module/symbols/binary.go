package symbols

import (
	"debug/elf"
	"debug/gosym"
	"slices"
)

// A fileID identifies a file across mount namespaces.
type fileID struct {
	device uint64
	inode  uint64
	path   string
}

// maxSymbols limits the number of symbols cached per file.
const maxSymbols = 500_000

// A binary holds the symbols of an executable or shared library.
type binary struct {
	functions functions
	// segments map file offsets to virtual addresses.
	segments []segment
}

type segment struct{ offset, size, address uint64 }

// find returns the function at an offset in the file, or "".
func (b binary) find(offset uint64) string {
	for _, s := range b.segments {
		if offset >= s.offset && offset < s.offset+s.size {
			return b.functions.find(offset - s.offset + s.address)
		}
	}
	return ""
}

// readBinary reads the symbols of an ELF file. It returns none if the file is
// missing or invalid.
func readBinary(path string) (b binary) {
	f, err := elf.Open(path)
	if err != nil {
		return b
	}
	defer f.Close()
	for _, p := range f.Progs {
		if p.Type == elf.PT_LOAD && p.Flags&elf.PF_X != 0 {
			b.segments = append(b.segments, segment{p.Off, p.Filesz, p.Vaddr})
		}
	}
	all, _ := f.Symbols()
	exported, _ := f.DynamicSymbols() // these survive stripping
	for _, s := range append(all, exported...) {
		if elf.ST_TYPE(s.Info) == elf.STT_FUNC && s.Value > 0 && len(b.functions) < maxSymbols {
			b.functions = append(b.functions, function{s.Value, s.Name})
		}
	}
	if len(all) == 0 {
		b.functions = append(b.functions, goFunctions(f)...)
	}
	b.functions = slices.CompactFunc(sorted(b.functions), func(a, b function) bool { return a.start == b.start })
	return b
}

// goFunctions reads the Go runtime's function table, which survives stripping.
func goFunctions(f *elf.File) (out functions) {
	table, text := f.Section(".gopclntab"), f.Section(".text")
	if table == nil || text == nil {
		return nil
	}
	data, err := table.Data()
	if err != nil {
		return nil
	}
	// debug/gosym panics on malformed tables.
	defer func() {
		if recover() != nil {
			out = nil
		}
	}()
	symbols, err := gosym.NewTable(nil, gosym.NewLineTable(data, text.Addr))
	if err != nil {
		return nil
	}
	for _, s := range symbols.Funcs {
		if len(out) < maxSymbols {
			out = append(out, function{s.Entry, s.Name})
		}
	}
	return out
}
