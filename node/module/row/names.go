//go:build linux

package row

import (
	"cmp"
	"fmt"
	"maps"
	"math/bits"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf/btf"
	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// setNames fills f.names and f.masks from the column.
func (f *field) setNames() {
	c := f.column
	f.names = make(map[uint64]string)
	fromNode := lookupNames(c)
	for n, name := range fromNode {
		f.names[f.extend(uint64(n)<<f.low)] = name
	}
	// The manifest has the kernel's enum as it was when the object was compiled.
	if outdated := fromNode != nil && strings.HasPrefix(string(c.Names), modbundle.KernelEnumPrefix); !outdated {
		for number, name := range c.Enum {
			f.names[f.parse(number)] = name
		}
	}
	if c.Flags {
		f.masks = slices.SortedFunc(maps.Keys(f.names), func(a, b uint64) int {
			return cmp.Or(bits.OnesCount64(b)-bits.OnesCount64(a), cmp.Compare(a, b))
		})
	}
}

// formatUnnamed appends a number that has no name of its own. Flags become the names of
// their parts, followed by the remaining bits in hexadecimal.
func (f *field) formatUnnamed(text []byte, n uint64) []byte {
	if !f.column.Flags {
		return f.format(text, n)
	}
	for _, mask := range f.masks {
		if mask != 0 && n&mask == mask {
			text = append(append(text, f.names[mask]...), '|')
			n &^= mask
		}
	}
	if n != 0 {
		return fmt.Appendf(text, "%#x", n<<f.low>>f.low)
	}
	return text[:max(len(text)-1, 0)]
}

// lookupNames returns the table that [modbundle.Column.Names] selects, or nil.
func lookupNames(c *modbundle.Column) map[int64]string {
	names := make(map[int64]string)
	switch c.Names {
	case "":
		return nil
	case modbundle.ErrnoNames:
		for n := range int64(256) {
			names[n] = unix.ErrnoName(unix.Errno(n))
			if c.Type.Logical() == rowset.Int {
				names[-n] = names[n]
			}
		}
	case modbundle.SignalNames:
		for n := range int64(32) {
			names[n] = unix.SignalName(unix.Signal(n))
		}
	case modbundle.SyscallNames:
		var n int64
		for name := range strings.FieldsSeq(syscalls[runtime.GOARCH]) {
			if number, rest, ok := strings.Cut(name, ":"); ok {
				n, _ = strconv.ParseInt(number, 10, 64) // the table is valid
				name = rest
			}
			names[n] = name
			n++
		}
	case modbundle.OpenFlagNames:
		return openFlags
	default:
		return lookupKernelEnum(strings.TrimPrefix(string(c.Names), modbundle.KernelEnumPrefix), c.Enum)
	}
	maps.DeleteFunc(names, func(_ int64, name string) bool { return name == "" })
	return names
}

// lookupKernelEnum returns nil if the kernel has no such enum, or an unrelated one of the
// same name.
func lookupKernelEnum(name string, compiled map[string]string) map[int64]string {
	var enum *btf.Enum
	if kernel, err := btf.LoadKernelSpec(); err != nil || kernel.TypeByName(name, &enum) != nil {
		return nil
	}
	names, known, related := make(map[int64]string), slices.Collect(maps.Values(compiled)), len(compiled) == 0
	for _, v := range slices.Backward(enum.Values) { // the first of two aliases wins
		names[int64(v.Value)] = v.Name
		related = related || slices.Contains(known, v.Name)
	}
	if !related {
		return nil
	}
	return names
}

// largeFile is the kernel's O_LARGEFILE. On 64-bit systems, that of C and Go is 0.
var largeFile = map[string]int64{"amd64": 0x8000, "arm64": 0x20000}[runtime.GOARCH]

var openFlags = map[int64]string{
	largeFile: "O_LARGEFILE", unix.O_RDONLY: "O_RDONLY", unix.O_WRONLY: "O_WRONLY", unix.O_RDWR: "O_RDWR", unix.O_CREAT: "O_CREAT",
	unix.O_EXCL: "O_EXCL", unix.O_NOCTTY: "O_NOCTTY", unix.O_TRUNC: "O_TRUNC", unix.O_APPEND: "O_APPEND", unix.O_NONBLOCK: "O_NONBLOCK",
	unix.O_DSYNC: "O_DSYNC", unix.O_ASYNC: "O_ASYNC", unix.O_DIRECT: "O_DIRECT", unix.O_DIRECTORY: "O_DIRECTORY",
	unix.O_NOFOLLOW: "O_NOFOLLOW", unix.O_NOATIME: "O_NOATIME", unix.O_CLOEXEC: "O_CLOEXEC", unix.O_SYNC: "O_SYNC",
	unix.O_PATH: "O_PATH", unix.O_TMPFILE: "O_TMPFILE",
}
