//go:build linux

package symbols

import (
	"errors"
	"io"
	"os"
	"slices"
	"sort"
	"syscall"
	"time"
)

const (
	// maxReaders limits the concurrent reads of one device, so that a file system that
	// does not answer leaves room for other devices.
	maxReaders = maxUpdates / 4
	// retryDelay is the time before a file that could not be read is tried again.
	retryDelay = time.Second
	// Estimated sizes of a file and of a span without its name.
	fileSize, spanSize = 256, 64
	// maxFileSize is the share of the cache that one file may take.
	maxFileSize = fileCacheSize / 4
)

var errBusyDevice = errors.New("its file system is slow")

// A fileID identifies the content of a file across mount namespaces. The change time
// distinguishes files that were rewritten or that reuse an inode.
type fileID struct {
	device, inode uint64
	size, changed int64
}

// A cacheKey identifies a source of names. Containers that share a program may each have
// their own debug file, or none.
type cacheKey struct{ program, debug fileID }

// A span is a range [start, end) that belongs to one function, or to none if its
// name is empty.
type span struct {
	start, end uint64
	name       string
	// entry is the file offset of a function without a name, or 0 if it is unknown.
	entry uint64
}

// A file holds the spans of file offsets that have been resolved.
type file struct {
	spans []span // sorted
	size  int
}

func (f *file) search(offset uint64) int {
	return sort.Search(len(f.spans), func(i int) bool { return offset < f.spans[i].end })
}

// find returns the span that contains offset, or nil. f may be nil.
func (f *file) find(offset uint64) *span {
	if f != nil {
		if i := f.search(offset); i < len(f.spans) && f.spans[i].start <= offset {
			return &f.spans[i]
		}
	}
	return nil
}

// findUnresolved returns the file offsets of a stack that should be looked up.
func (t *Table) findUnresolved(p *process, stack []uint64) (offsets map[*mapping][]uint64) {
	for i := range stack {
		address := frameAddress(stack, i)
		m := p.find(address)
		if m == nil || !m.hasFile() {
			continue
		}
		offset := m.fileOffset(address)
		if t.files.get(m.file).find(offset) != nil || time.Now().Before(m.retryAt) || slices.Contains(offsets[m], offset) {
			continue
		}
		if offsets == nil {
			offsets = make(map[*mapping][]uint64)
		}
		offsets[m] = append(offsets[m], offset)
	}
	return offsets
}

// updateSymbols resolves offsets in the file of m. The caller must hold t.mu.
func (t *Table) updateSymbols(p *process, m *mapping, offsets []uint64) {
	var id cacheKey
	var spans []span
	err := errBusyDevice
	// A file system that hangs may hold up only a few readers.
	if t.readers[m.device] < maxReaders && !t.closed {
		t.readers[m.device]++
		copied := *m
		t.runUnlocked(func() { id, spans, err = t.readSymbols(p.pid, &copied, offsets) })
		t.readers[m.device]--
		if t.readers[m.device] == 0 {
			delete(t.readers, m.device)
		}
	}
	if err != nil {
		m.retryAt = time.Now().Add(retryDelay)
		// JIT compilers map files that are not ELF and have no symbols to miss.
		if !isError(err, ErrGone) && !isError(err, ErrNotELF) {
			t.warnf("some stacks show offsets instead of function names: read %q of process %d: %v", m.name, p.pid, err)
		}
		return
	}
	f := t.files.get(id)
	if f == nil || f.size > maxFileSize {
		f = &file{size: fileSize}
	}
	for _, s := range spans {
		if f.find(s.start) == nil {
			f.spans = slices.Insert(f.spans, f.search(s.start), s)
			f.size += spanSize + len(s.name)
		}
	}
	m.file = id
	t.files.put(id, f, f.size)
}

// readSymbols does not keep the files open, which would prevent unmounting them. m is a copy.
func (t *Table) readSymbols(pid uint32, m *mapping, offsets []uint64) (key cacheKey, spans []span, err error) {
	f, err := t.open(Request{Kind: KindFile, PID: pid, Start: m.start, End: m.end})
	if err != nil {
		return key, nil, err
	}
	defer f.Close()
	key.program, err = identify(f)
	if err != nil {
		return key, nil, err
	}
	var names io.ReaderAt = f
	if searchedBefore := m.file == key; !searchedBefore {
		var debug *os.File
		if debug, key, err = t.openDebugFile(pid, m, f, key); err != nil {
			return key, nil, err
		}
		if debug != nil {
			defer debug.Close()
			names = debug
		}
	}
	t.mu.Lock() // another process may have used the same files
	offsets = slices.DeleteFunc(offsets, func(offset uint64) bool { return t.files.get(key).find(offset) != nil })
	t.mu.Unlock()
	if len(offsets) > 0 {
		spans, err = resolveOffsets(f, names, offsets, t.largeScans)
	}
	return key, spans, err
}

func identify(f *os.File) (fileID, error) {
	info, err := f.Stat()
	if err != nil {
		return fileID{}, err
	}
	stat := info.Sys().(*syscall.Stat_t)
	return fileID{stat.Dev, stat.Ino, stat.Size, stat.Ctim.Nano()}, nil
}
