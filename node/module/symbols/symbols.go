// Package symbols resolves code addresses to function names, using /proc/kallsyms
// for the kernel and ELF symbol tables for processes.
package symbols

import (
	"bufio"
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/procfs"
)

const (
	// Cache sizes.
	maxFiles, maxProcesses = 64, 1024
	// mapsRefresh is the minimum time between two reads of a process's mappings.
	mapsRefresh = 10 * time.Second
	// unknown is the name of an unresolved address.
	unknown = "[unknown]"
)

type function struct {
	start uint64
	name  string
}

// functions is sorted by start address.
type functions []function

func sorted(f functions) functions {
	slices.SortFunc(f, func(a, b function) int { return cmp.Compare(a.start, b.start) })
	return f
}

// find returns the name of the function that contains address, or "".
func (f functions) find(address uint64) string {
	i, exact := slices.BinarySearchFunc(f, address, func(f function, at uint64) int { return cmp.Compare(f.start, at) })
	if !exact {
		i--
	}
	if i < 0 {
		return ""
	}
	return f[i].name
}

// A Table resolves and caches symbols. It is safe for concurrent use.
type Table struct {
	mu        sync.Mutex
	kernel    functions             // guarded by mu; loaded on first use
	files     *lru[fileID, binary]  // guarded by mu
	processes *lru[uint32, process] // guarded by mu
}

// New returns an empty Table.
func New() *Table {
	return &Table{files: newLRU[fileID, binary](maxFiles), processes: newLRU[uint32, process](maxProcesses)}
}

// Kernel returns the name of the kernel function that contains address.
func (t *Table) Kernel(address uint64) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.kernel == nil {
		t.kernel = readKernel()
	}
	return cmp.Or(t.kernel.find(address), unknown)
}

// readKernel parses /proc/kallsyms. On failure it returns an empty, non-nil list so
// that the read is not repeated.
func readKernel() functions {
	out := functions{}
	f, err := os.Open("/proc/kallsyms")
	if err != nil {
		return out
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		// ffffffff81000000 T _text	[module]
		fields := strings.Fields(lines.Text())
		if len(fields) < 3 || !strings.EqualFold(fields[1], "t") {
			continue
		}
		if at, err := strconv.ParseUint(fields[0], 16, 64); err == nil && at > 0 {
			out = append(out, function{at, fields[2]})
		}
	}
	return sorted(out)
}

// process holds the executable mappings of a process.
type process struct {
	maps   []mapping
	readAt time.Time
}

type mapping struct {
	start, end, offset uint64
	path               string
	file               fileID
}

// User returns the name of the function that contains address in process pid. If
// there is no symbol, it returns the file name in brackets.
func (t *Table) User(pid uint32, address uint64) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	m, ok := t.findMapping(pid, address)
	if !ok {
		return unknown
	}
	b, ok := t.files.get(m.file)
	if !ok {
		// The path is relative to the process's root directory.
		b = readBinary(fmt.Sprintf("/proc/%d/root%s", pid, m.path))
		t.files.put(m.file, b)
	}
	return cmp.Or(b.find(address-m.start+m.offset), "["+filepath.Base(m.path)+"]")
}

func (t *Table) findMapping(pid uint32, address uint64) (mapping, bool) {
	p, ok := t.processes.get(pid)
	at := slices.IndexFunc(p.maps, func(m mapping) bool { return m.start <= address && address < m.end })
	if at < 0 && (!ok || time.Since(p.readAt) > mapsRefresh) {
		p = process{maps: readMaps(pid), readAt: time.Now()}
		t.processes.put(pid, p)
		at = slices.IndexFunc(p.maps, func(m mapping) bool { return m.start <= address && address < m.end })
	}
	if at < 0 {
		return mapping{}, false
	}
	return p.maps[at], true
}

// readMaps returns the executable mappings of a process, or nil if it has exited.
func readMaps(pid uint32) (out []mapping) {
	proc, err := procfs.NewProc(int(pid))
	if err != nil {
		return nil
	}
	maps, err := proc.ProcMaps()
	if err != nil {
		return nil
	}
	for _, m := range maps {
		if !m.Perms.Execute || m.Pathname == "" { // JIT code has no symbols
			continue
		}
		path := m.Pathname
		if !filepath.IsAbs(path) {
			path = strings.Trim(path, "[]") // such as [vdso]
		}
		out = append(out, mapping{
			start: uint64(m.StartAddr), end: uint64(m.EndAddr), offset: uint64(m.Offset),
			path: path, file: fileID{device: m.Dev, inode: m.Inode, path: path},
		})
	}
	return out
}
