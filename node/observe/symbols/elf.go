//go:build linux

package symbols

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"errors"
	"io"
	"math"
)

// maxHeaders limits the segments and the sections of a file. Linked programs have
// fewer than a hundred.
const maxHeaders = 1024

// A mapped file has the byte order of the machine.
var order = binary.NativeEndian

var errMalformed = errors.New("malformed ELF file")

// An extent is a segment or a section.
type extent struct{ address, offset, size uint64 }

// An elfFile reads parts of an untrusted ELF file. debug/elf is not used because it
// loads and decompresses tables of any size.
type elfFile struct {
	r io.ReaderAt
	// err is the first read error. Later reads return zeros.
	err error
	// word is the size of an address: 4 or 8.
	word uint64

	segments []extent // the executable segments
	sections map[string]extent
}

func openELF(r io.ReaderAt) (*elfFile, error) {
	f := &elfFile{r: r, word: 8, sections: make(map[string]extent)}
	header := f.read(0, 64)
	if elf.Class(header[elf.EI_CLASS]) == elf.ELFCLASS32 {
		f.word = 4
	}
	// e_entry, e_phoff and e_shoff are followed by e_flags, e_ehsize, e_phentsize,
	// e_phnum, e_shentsize, e_shnum and e_shstrndx.
	words, rest := header[24:], header[24+3*f.word:]
	segments, sections, names := uint64(order.Uint16(rest[8:])), uint64(order.Uint16(rest[12:])), uint64(order.Uint16(rest[14:]))
	if max(segments, sections) > maxHeaders {
		return nil, errMalformed
	}
	f.readSegments(f.wordAt(words, 1), segments)
	if names < sections {
		f.readSections(f.wordAt(words, 2), sections, names)
	}
	return f, f.err
}

func (f *elfFile) readSegments(offset, count uint64) {
	size := 8 + 6*f.word
	for h := f.read(offset, count*size); len(h) > 0; h = h[size:] {
		flags := h[4:]
		if f.word == 4 {
			flags = h[24:]
		}
		if elf.ProgType(order.Uint32(h)) == elf.PT_LOAD && elf.ProgFlag(order.Uint32(flags))&elf.PF_X != 0 {
			f.segments = append(f.segments, extent{offset: f.wordAt(h, 1), address: f.wordAt(h, 2), size: f.wordAt(h, 4)})
		}
	}
}

func (f *elfFile) readSections(offset, count, nameIndex uint64) {
	const maxNames, maxSectionName = 64 << 10, 32
	// sh_name and sh_type are followed by sh_flags, sh_addr, sh_offset and sh_size.
	parse := func(h []byte) extent { return extent{f.wordAt(h[8:], 1), f.wordAt(h[8:], 2), f.wordAt(h[8:], 3)} }
	size := 16 + 6*f.word
	headers := f.read(offset, count*size)
	table := parse(headers[nameIndex*size:])
	names := f.read(table.offset, min(table.size, maxNames))
	for h := headers; len(h) > 0; h = h[size:] {
		if at := int(order.Uint32(h)); at < len(names) {
			f.sections[cutString(names[at:min(at+maxSectionName, len(names))])] = parse(h)
		}
	}
}

// wordAt returns element i of an array of addresses.
func (f *elfFile) wordAt(b []byte, i uint64) uint64 {
	if f.word == 4 {
		return uint64(order.Uint32(b[4*i:]))
	}
	return order.Uint64(b[8*i:])
}

func (f *elfFile) read(offset, size uint64) []byte { return f.fill(make([]byte, size), offset) }

func (f *elfFile) readUint32(offset uint64) uint64 { return uint64(order.Uint32(f.read(offset, 4))) }

func (f *elfFile) fill(buf []byte, offset uint64) []byte {
	if f.err == nil && len(buf) > 0 {
		_, f.err = f.r.ReadAt(buf, int64(offset))
		if errors.Is(f.err, io.EOF) || offset > math.MaxInt64 {
			f.err = errMalformed
		}
	}
	return buf
}

// readName returns the string at an offset in a section.
func (f *elfFile) readName(section extent, offset uint64) string {
	if offset >= section.size {
		return ""
	}
	return cutString(f.read(section.offset+offset, min(section.size-offset, maxSymbol)))
}

func cutString(b []byte) string {
	b, _, _ = bytes.Cut(b, []byte{0})
	return string(b)
}
