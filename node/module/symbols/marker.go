//go:build linux

package symbols

import (
	"bytes"
	"slices"
)

// maxNoteBytes limits the descriptions of a file's markers. The JVM's have 60 KB.
const maxNoteBytes = 4 << 20

// A Marker is one place of a USDT probe. The format is in "UserSpaceProbeImplementation" on the
// SystemTap wiki.
type Marker struct {
	// Offset is the position in the file of an instruction that does nothing.
	Offset uint64
	// Semaphore is the position of a 16-bit count of tracers, or 0.
	Semaphore uint64
	// Arguments are operands of the assembler, as in "-4@%eax 8@16(%rbp)".
	Arguments string
}

// FindMarkers returns the markers of a probe, which is named PROVIDER:NAME.
func (b *Binary) FindMarkers(probe string) (markers []Marker, err error) {
	const headerSize, addressesSize, noteType = 12, 3 * 8, 3
	f, section := b.f, b.f.sections[".note.stapsdt"]
	if section.size > maxNoteBytes {
		return nil, errMalformed
	}
	for notes := f.read(section.offset, section.size); len(notes) >= headerSize && f.err == nil; {
		start := headerSize + (uint64(order.Uint32(notes))+3)&^3
		end := start + uint64(order.Uint32(notes[4:]))
		if end > uint64(len(notes)) {
			return nil, errMalformed
		}
		kind, note := order.Uint32(notes[8:]), notes[start:end]
		notes = notes[min((end+3)&^3, uint64(len(notes))):]
		if kind != noteType || len(note) < addressesSize {
			continue
		}
		text := bytes.SplitN(note[addressesSize:], []byte{0}, 4)
		if len(text) == 4 && string(text[0])+":"+string(text[1]) == probe {
			markers = append(markers, f.locateMarker(note, string(text[2])))
		}
	}
	return markers, f.err
}

// locateMarker converts the addresses of a marker, of .stapsdt.base and of a semaphore.
func (f *elfFile) locateMarker(addresses []byte, arguments string) Marker {
	var moved uint64 // by prelink
	if base, ok := f.sections[".stapsdt.base"]; ok && f.wordAt(addresses, 1) != 0 {
		moved = base.address - f.wordAt(addresses, 1)
	}
	address, m := f.wordAt(addresses, 0)+moved, Marker{Arguments: arguments}
	i := slices.IndexFunc(f.segments, func(s extent) bool { return address-s.address < s.size })
	if i < 0 {
		f.fail("a marker is outside the file's code")
		return m
	}
	m.Offset = address - f.segments[i].address + f.segments[i].offset
	if semaphore, probes := f.wordAt(addresses, 2), f.sections[".probes"]; semaphore != 0 {
		// The kernel increments it in the traced process, so it must not be other data.
		if semaphore+moved-probes.address >= probes.size {
			f.fail("the semaphore of a marker is outside the section .probes")
		}
		m.Semaphore = semaphore + moved - probes.address + probes.offset
	}
	return m
}
