//go:build linux

package symbols

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	// Cache limits, in estimated bytes.
	processCacheSize, fileCacheSize = 8 << 20, 16 << 20
	// maxUpdates limits the processes that are read at once.
	maxUpdates = 32
	// maxCredit limits the waiting time that a Table can save up.
	maxCredit = 2 * time.Second
)

// Frames that stand for no function.
const (
	frameUnknown   = "[unknown]"
	frameTruncated = "[truncated]"
	frameAnonymous = "[anonymous]"
)

// A Table resolves stacks and caches the results. Its methods must not be called
// concurrently.
type Table struct {
	open   func(Request) (*os.File, error)
	warn   func(string)
	kernel kernelTable
	// credit is the time for which the caller may wait for updates, as of creditAt.
	credit   time.Duration
	creditAt time.Time
	// largeScans limits the work spent on large symbol tables.
	largeScans *rate.Limiter

	mu        sync.Mutex // guards the following fields and their contents
	processes *lru[uint32, *process]
	files     *lru[cacheKey, *file]
	updates   int
	readers   map[string]int  // by device
	warned    map[string]bool // by format
	closed    bool
}

// NewTable returns a Table that gets its files from open, which has the contract of
// [Opener.Open] but need only preserve the text of errors. warn receives the first
// problem of each kind and may be nil. Both are called from several goroutines.
func NewTable(open func(Request) (*os.File, error), warn func(string)) *Table {
	return &Table{
		open: open, warn: warn,
		largeScans: rate.NewLimiter(scanRate, scanBurst),
		processes:  newLRU[uint32](processCacheSize, (*process).evict),
		files:      newLRU[cacheKey, *file](fileCacheSize, nil),
		readers:    make(map[string]int), warned: make(map[string]bool),
	}
}

// Close releases the Table's descriptors. It does not wait for reads in progress,
// which may never return; their results are discarded.
func (t *Table) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	t.processes.shrink(0)
}

// warnf reports each format once. The caller must hold t.mu.
func (t *Table) warnf(format string, args ...any) {
	if !t.warned[format] && !t.closed && t.warn != nil {
		t.warned[format] = true
		t.warn(fmt.Sprintf(format, args...))
	}
}

// AppendUser appends the frames of a stack, outermost first and separated by
// semicolons. The stack lists addresses innermost first, as the kernel records them,
// and pid belongs to the initial PID namespace.
func (t *Table) AppendUser(dst []byte, pid uint32, stack []uint64, truncated bool) []byte {
	if len(stack) == 0 {
		return dst
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.findProcess(pid)
	if !p.updating && (p.needsMaps(stack) || len(t.findUnresolved(p, stack)) > 0) {
		t.startUpdate(p, slices.Clone(stack))
	}
	return appendFrames(dst, stack, truncated, func(dst []byte, address uint64) []byte {
		m := p.find(address)
		if m == nil {
			return append(dst, frameUnknown...)
		}
		if !m.hasFile() {
			return append(dst, m.name...)
		}
		offset := m.fileOffset(address)
		if s := t.files.get(m.file).find(offset); s != nil && s.name != "" {
			return append(dst, s.name...)
		}
		return strconv.AppendUint(append(append(dst, m.name...), "+0x"...), offset, 16)
	})
}

// findProcess returns the cached process, or adds one. The caller must hold t.mu.
func (t *Table) findProcess(pid uint32) *process {
	p := t.processes.get(pid)
	if p == nil {
		p = &process{pid: pid}
		t.processes.put(pid, p, p.size())
	}
	p.checkIdentity()
	return p
}

// appendFrames merges adjacent unknown frames. Code without frame pointers yields runs of
// arbitrary length, which would split one function across a flame graph.
func appendFrames(dst []byte, stack []uint64, truncated bool, appendFrame func([]byte, uint64) []byte) []byte {
	if truncated {
		dst = append(dst, frameTruncated+";"...)
	}
	afterUnknown := false
	for i := range slices.Backward(stack) {
		start := len(dst)
		dst = append(appendFrame(dst, frameAddress(stack, i)), ';')
		unknown := string(dst[start:]) == frameUnknown+";"
		if unknown && afterUnknown {
			dst = dst[:start]
		}
		afterUnknown = unknown
	}
	return dst[:len(dst)-min(len(stack), 1)]
}

// frameAddress returns an address inside the function of frame i. All frames but the
// first hold a return address, which is outside a function that ends with a call.
func frameAddress(stack []uint64, i int) uint64 { return stack[i] - uint64(min(i, 1)) }

// startUpdate reads the mappings and symbols that a stack needs. It releases t.mu
// while it waits for them, and may return before they have arrived.
func (t *Table) startUpdate(p *process, stack []uint64) {
	const slow = "some stacks lack function names: reading the symbols of process %d took too long"
	if t.updates == maxUpdates {
		t.warnf(slow, p.pid)
		return
	}
	t.updates++
	p.updating = true
	done := make(chan struct{})
	go func() {
		defer close(done)
		t.mu.Lock()
		defer t.mu.Unlock()
		if p.needsMaps(stack) {
			t.updateMaps(p)
		}
		for m, offsets := range t.findUnresolved(p, stack) {
			t.updateSymbols(p, m, offsets)
		}
		t.updates--
		p.updating = false
	}()
	t.runUnlocked(func() { t.wait(done) })
	if p.updating {
		t.warnf(slow, p.pid)
	}
}

// runUnlocked releases t.mu during a call that may block.
func (t *Table) runUnlocked(fn func()) {
	t.mu.Unlock()
	defer t.mu.Lock()
	fn()
}

// wait spends at most half of the credit, so that a slow process leaves credit for other
// processes.
func (t *Table) wait(done <-chan struct{}) {
	start := time.Now()
	t.credit += min(start.Sub(t.creditAt), maxCredit-t.credit)
	select {
	case <-done:
	case <-time.After(t.credit / 2):
	}
	t.creditAt = time.Now()
	t.credit -= min(t.creditAt.Sub(start), t.credit/2)
}
