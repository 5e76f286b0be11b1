//go:build linux

package symbols

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"io"
	"slices"
	"sort"
	"strconv"
	"time"
)

const (
	// kernelMaxAge is the age at which an address outside the kernel image causes a
	// reload, because kernel modules and eBPF programs come and go.
	kernelMaxAge = 30 * time.Second
	// maxKernelFunction bounds the last function of a kernel module or eBPF program.
	// /proc/kallsyms has no sizes.
	maxKernelFunction = 64 << 10
)

// A kernelTable holds /proc/kallsyms.
type kernelTable struct {
	symbols []kernelSymbol // sorted
	names   []byte
	// start and end enclose the code of the kernel image.
	start, end uint64
	triedAt    time.Time
}

// A kernelSymbol has the name names[from:to]. A symbol without a name only ends the
// previous function.
type kernelSymbol struct {
	address  uint64
	from, to uint32
}

// AppendKernel is like [Table.AppendUser] for a kernel stack.
func (t *Table) AppendKernel(dst []byte, stack []uint64, truncated bool) []byte {
	if len(stack) == 0 {
		return dst
	}
	k := &t.kernel
	if slices.ContainsFunc(stack, func(a uint64) bool { return a < k.start || a > k.end }) && time.Since(k.triedAt) > kernelMaxAge {
		if err := t.loadKernel(); err != nil {
			t.mu.Lock()
			t.warnf("kernel stacks have no function names: %v", err)
			t.mu.Unlock()
		}
		k.triedAt = time.Now()
	}
	return appendFrames(dst, stack, truncated, k.appendName)
}

func (t *Table) loadKernel() error {
	f, err := t.open(Request{Kind: KindKernel})
	if err != nil {
		return err
	}
	defer f.Close()
	k, err := parseKernel(f)
	if err == nil {
		t.kernel = k
	}
	return err
}

func parseKernel(r io.Reader) (k kernelTable, err error) {
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		// ffffffffc0a01000 t name\t[module]
		number, rest, _ := bytes.Cut(lines.Bytes(), []byte(" "))
		address, _ := strconv.ParseUint(string(number), 16, 64)
		if address == 0 || len(rest) < 3 {
			continue
		}
		s := kernelSymbol{address: address, from: uint32(len(k.names))}
		switch name, _, _ := bytes.Cut(rest[2:], []byte("\t")); {
		case bytes.HasPrefix(name, []byte("__pfx_")): // padding before a function
			continue
		case string(name) == "_stext":
			k.start = address
		case string(name) == "_etext":
			k.end = address
		case bytes.ContainsAny(rest[:1], "tTwW"):
			k.names = append(k.names, name...)
		}
		s.to = uint32(len(k.names))
		k.symbols = append(k.symbols, s)
	}
	if lines.Err() == nil && len(k.symbols) == 0 {
		return k, errors.New("/proc/kallsyms hides addresses; grant CAP_SYSLOG and set kernel.kptr_restrict to 0 or 1")
	}
	// The kernel lists the best name of an address first.
	slices.SortStableFunc(k.symbols, func(a, b kernelSymbol) int { return cmp.Compare(a.address, b.address) })
	k.symbols = slices.CompactFunc(k.symbols, func(a, b kernelSymbol) bool { return a.address == b.address })
	return k, lines.Err()
}

func (k *kernelTable) appendName(dst []byte, address uint64) []byte {
	if i := sort.Search(len(k.symbols), func(i int) bool { return address < k.symbols[i].address }); i > 0 {
		if s := k.symbols[i-1]; s.from < s.to && address-s.address < maxKernelFunction {
			return append(dst, k.names[s.from:s.to]...)
		}
	}
	return append(dst, frameUnknown...)
}
