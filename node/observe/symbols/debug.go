//go:build linux

package symbols

import (
	"bytes"
	"debug/elf"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	"trivet/internal/sys/fsutil"
)

// Separate debug files are found as in the section of that name in the GDB manual.

const (
	debugDir = "/usr/lib/debug"
	// Origin stands for the directory of the mapped file in [Request.Path].
	Origin = "$ORIGIN"
	// maxChecksummed limits the size of a debug file that only its checksum identifies.
	maxChecksummed = 1 << 30
)

// readBuildID returns the GNU build ID, or nil.
func (f *elfFile) readBuildID() []byte {
	const header, maxID = 16, 64 // the header ends with "GNU\0"
	note := f.sections[".note.gnu.build-id"]
	if note.size < header+2 || note.size > header+maxID {
		return nil
	}
	return f.read(note.offset+header, note.size-header)
}

// readDebugLink returns the base name and the checksum of the debug file, if there is one.
func (f *elfFile) readDebugLink() (name string, checksum uint32) {
	link := f.sections[".gnu_debuglink"]
	if name = f.readName(link, 0); link.size < 4 || strings.Contains(name, "/") {
		return "", 0
	}
	return name, uint32(f.readUint32(link.offset + link.size - 4))
}

// listDebugPaths returns the places of the debug file, or none if f has its own symbols.
func (f *elfFile) listDebugPaths() (paths []string) {
	if f.sections[".symtab"].size > 0 {
		return nil
	}
	if id := f.readBuildID(); id != nil {
		paths = append(paths, fmt.Sprintf("%s/.build-id/%x/%x.debug", debugDir, id[:1], id[1:]))
	}
	if name, _ := f.readDebugLink(); name != "" {
		paths = append(paths, Origin+"/"+name, Origin+"/.debug/"+name, debugDir+Origin+"/"+name)
	}
	return paths
}

// openDebugFile returns the debug file of the program that m maps, or nil, and the key of
// the names that the two give together.
func (t *Table) openDebugFile(pid uint32, m *mapping, program *os.File, key cacheKey) (*os.File, cacheKey, error) {
	f, err := openELF(program)
	if err != nil {
		return nil, key, err
	}
	for _, path := range f.listDebugPaths() {
		debug, err := t.open(Request{Kind: KindDebug, PID: pid, Start: m.start, End: m.end, Path: path})
		if err != nil {
			if isError(err, errStalled) {
				return nil, key, err // a later attempt may find the file
			}
			continue
		}
		pair := key
		pair.debug, err = identify(debug)
		t.mu.Lock()
		matched := t.files.get(pair) != nil
		t.mu.Unlock()
		if err == nil && (matched || describes(debug, pair.debug.size, f, t.largeScans)) {
			return debug, pair, nil
		}
		debug.Close()
	}
	return nil, key, nil
}

// describes reports whether debug has the symbols of program. The symbols of another build would
// give wrong names.
func describes(debug io.ReaderAt, size int64, program *elfFile, largeScans *rate.Limiter) bool {
	d, err := openELF(debug)
	if err != nil || d.sections[".symtab"].size == 0 {
		return false
	}
	if id := program.readBuildID(); id != nil {
		return bytes.Equal(id, d.readBuildID())
	}
	if size > maxChecksummed || !largeScans.AllowN(time.Now(), int(size)) {
		return false
	}
	_, want := program.readDebugLink()
	sum := crc32.NewIEEE()
	_, err = io.Copy(sum, io.NewSectionReader(debug, 0, size))
	return err == nil && sum.Sum32() == want
}

// DebugPaths returns the places of the file's debug file, which may contain [Origin].
func (b *Binary) DebugPaths() []string { return b.f.listDebugPaths() }

// UseDebugFile makes Find search a debug file too, and reports whether it belongs to b. The
// caller must trust the debug file: anyone can make a file that seems to belong.
func (b *Binary) UseDebugFile(r io.ReaderAt, size int64) bool {
	if !describes(r, size, b.f, rate.NewLimiter(rate.Inf, 0)) {
		return false
	}
	b.debug, _ = openELF(r) // a later error is in its field err
	return b.debug != nil
}

// openDebug answers a request of [KindDebug] about the process in dir.
func openDebug(dir string, r Request) (*os.File, error) {
	mapped, err := os.Readlink(fmt.Sprintf("%s/map_files/%x-%x", dir, r.Start, r.End))
	if err != nil {
		return nil, err
	}
	// After chroot, both links begin with the path of the new root.
	root, _ := os.Readlink(dir + "/root")
	parent := strings.TrimPrefix(mapped[:max(strings.LastIndexByte(mapped, '/'), 0)], strings.TrimSuffix(root, "/"))
	rootHandle, err := unix.Open(dir+"/root", unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(rootHandle)
	// Neither ".." nor a link may leave the root of the process.
	how := &unix.OpenHow{Flags: unix.O_PATH | unix.O_CLOEXEC, Resolve: unix.RESOLVE_IN_ROOT | unix.RESOLVE_NO_MAGICLINKS}
	handle, err := unix.Openat2(rootHandle, strings.Replace(r.Path, Origin, parent, 1), how)
	if errors.Is(err, unix.EAGAIN) {
		return nil, errStalled // a rename has disturbed the lookup, and the caller tries again later
	}
	if err != nil {
		return nil, err
	}
	defer unix.Close(handle)
	var mount unix.Statfs_t
	// /proc/kcore is an ELF file.
	if err := unix.Fstatfs(handle, &mount); err != nil || fsutil.IsKernelFileSystem(&mount) {
		return nil, ErrNotELF
	}
	f, err := reopenELF(dir, handle)
	if err != nil {
		return nil, err
	}
	// So is a core dump, which holds the secrets of a process.
	const typeAt = 16
	kind := make([]byte, 2)
	if _, err := f.ReadAt(kind, typeAt); err != nil || elf.Type(order.Uint16(kind)) == elf.ET_CORE {
		return nil, errors.Join(ErrNotELF, f.Close())
	}
	return f, nil
}
