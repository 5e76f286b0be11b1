//go:build linux

package symbols

import (
	"errors"
	"fmt"
	"slices"
	"sort"
	"time"

	"golang.org/x/sys/unix"
)

var errLeased = errors.New("a program or library is leased, so reading it would block")

// A Location is a position in a file that a process has mapped.
type Location struct {
	// Inodes lists the files that have the same content, as /proc/PID/maps numbers them.
	Inodes []uint64
	Offset uint64
}

// Resolve returns a frame for each location in a process. If no symbol covers a location,
// its frame has the offset at which the function starts, provided that the file tells.
//
// Unlike [Table.AppendUser], Resolve waits until the files have been read. A Table must
// not be used for both.
func (t *Table) Resolve(pid uint32, locations []Location) []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.findProcess(pid)
	mappings, unresolved := t.locate(p, locations)
	if (len(unresolved) > 0 && time.Since(p.triedAt) > maxAge) || slices.Contains(mappings, nil) {
		known := p.maps
		t.updateMaps(p)
		if p.maps == nil {
			p.maps = known // the process has ended, but a location still means the same file
		}
		mappings, unresolved = t.locate(p, locations)
	}
	for m, offsets := range unresolved {
		t.updateSymbols(p, m, offsets)
	}
	frames := make([]string, len(locations))
	for i, m := range mappings {
		if m == nil {
			frames[i] = frameUnknown
			continue
		}
		offset := locations[i].Offset
		s := t.files.get(m.file).find(offset)
		switch {
		case s != nil && s.name != "":
			frames[i] = s.name
			continue
		case s != nil && s.entry != 0:
			offset = s.entry
		}
		frames[i] = fmt.Sprintf("%s+%#x", m.name, offset)
	}
	return frames
}

// locate returns the mapping of each location, or nil, and the offsets to look up.
func (t *Table) locate(p *process, locations []Location) (mappings []*mapping, unresolved map[*mapping][]uint64) {
	mappings, unresolved = make([]*mapping, len(locations)), make(map[*mapping][]uint64)
	for i, l := range locations {
		at := slices.IndexFunc(p.maps, func(m *mapping) bool {
			return l.Offset-m.offset < m.end-m.start && slices.Contains(l.Inodes, m.inode)
		})
		if at < 0 {
			continue
		}
		m := p.maps[at]
		mappings[i] = m
		if t.files.get(m.file).find(l.Offset) == nil && time.Now().After(m.retryAt) {
			unresolved[m] = append(unresolved[m], l.Offset)
		}
	}
	return mappings, unresolved
}

// findEntry narrows q to one function of the unwind table, which survives stripping. See
// .eh_frame_hdr in the Linux Standard Base.
func (f *elfFile) findEntry(q *query) {
	// All linkers write version 1 with these encodings, which give 32-bit offsets.
	const encodings, countAt, tableAt, sizeAt = "\x01\x1b\x03\x3b", 8, 12, 12
	header := f.sections[".eh_frame_hdr"]
	if header.size < tableAt || string(f.read(header.offset, 4)) != encodings {
		return
	}
	// An entry has the distances from the header to a function and to its description.
	field := func(i, at int) uint64 { return uint64(int32(f.readUint32(header.offset + uint64(tableAt+8*i+at)))) }
	count := int(min(f.readUint32(header.offset+countAt), (header.size-tableAt)/8))
	next := sort.Search(count, func(i int) bool { return q.address < header.address+field(i, 0) })
	if next < count {
		q.narrow(header.address + field(next, 0))
	}
	if next == 0 {
		return
	}
	start := header.address + field(next-1, 0)
	end := start + f.readUint32(header.offset+field(next-1, 4)+sizeAt)
	q.narrow(start)
	q.narrow(end)
	if q.address < end {
		q.entry = start - q.bias
	}
}

// Check returns an error if a reader that is less careful than an Opener could block on a
// file that the process has mapped. The error names nothing on the machine.
func (o *Opener) Check(pid uint32) error {
	maps, err := readMaps(o.Open, pid)
	for _, m := range maps {
		if !m.hasFile() {
			continue
		}
		f, openErr := o.Open(Request{Kind: KindFile, PID: pid, Start: m.start, End: m.end})
		if openErr == nil {
			f.Close()
		}
		if err = openErr; explainBlocking(err) != nil {
			break
		}
	}
	return explainBlocking(err)
}

func explainBlocking(err error) error {
	switch {
	case errors.Is(err, unix.EWOULDBLOCK):
		return errLeased
	case errors.Is(err, errUserFileSystem):
		return errUserFileSystem
	case errors.Is(err, errStalled), errors.Is(err, errTooManyMappings):
		return err
	}
	return nil
}
