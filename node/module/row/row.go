// Package row decodes and filters module rows, which are laid out as C structs.
package row

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/modbundle"
)

// A Layout decodes the rows of one module. It is safe for concurrent use.
type Layout struct {
	columns []modbundle.Column
	offsets []int
	// Size is the row size in bytes.
	Size int
	// Symbols resolves stack addresses. If it is nil, they are formatted in
	// hexadecimal.
	Symbols Symbols
	pid     int // index of the pid column, or -1
}

// Symbols resolves code addresses to function names.
type Symbols interface {
	User(pid uint32, address uint64) string
	Kernel(address uint64) string
}

// NewLayout returns the row layout of a valid manifest.
func NewLayout(m *modbundle.Manifest) *Layout {
	offsets, size := m.Offsets()
	return &Layout{
		columns: m.Columns, offsets: offsets, Size: size,
		pid: slices.IndexFunc(m.Columns, func(c modbundle.Column) bool { return c.Name == modbundle.PIDColumn }),
	}
}

// A Clock converts monotonic kernel timestamps to wall-clock time.
type Clock struct{ boot time.Time }

// Now returns a Clock that is accurate until the system time is next changed.
func Now() Clock {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail
	return Clock{time.Now().Add(-time.Duration(t.Nano())).Round(0)}
}

// Values decodes a row of Size bytes into one value per column: uint64, int64,
// float64, bool, string, []byte, time.Time, time.Duration or netip.Addr. A stack
// becomes a string of semicolon-separated function names, outermost first. The
// result does not alias row.
func (l *Layout) Values(row []byte, c Clock) []any {
	out := make([]any, len(l.columns))
	for i, column := range l.columns {
		from := row[l.offsets[i]:]
		if elem, n, _ := column.Type.Array(); elem == modbundle.UserStack || elem == modbundle.KernelStack {
			out[i] = l.formatStack(row, elem, from[:8*n])
			continue
		}
		out[i] = decodeValue(column.Type, from, c)
	}
	return out
}

// formatStack returns the stack in folded format.
func (l *Layout) formatStack(row []byte, kind string, b []byte) string {
	var names []string
	for ; len(b) > 0; b = b[8:] {
		address := binary.NativeEndian.Uint64(b)
		if address == 0 {
			break
		}
		switch {
		case l.Symbols == nil:
			names = append(names, fmt.Sprintf("%#x", address))
		case kind == modbundle.KernelStack:
			names = append(names, l.Symbols.Kernel(address))
		case l.pid >= 0:
			pid := binary.NativeEndian.Uint32(row[l.offsets[l.pid]:])
			names = append(names, l.Symbols.User(pid, address))
		}
	}
	slices.Reverse(names)
	return strings.Join(names, ";")
}

func decodeValue(t modbundle.Type, b []byte, c Clock) any {
	switch t {
	case "u8":
		return uint64(b[0])
	case "u16":
		return uint64(binary.NativeEndian.Uint16(b))
	case "u32":
		return uint64(binary.NativeEndian.Uint32(b))
	case "u64":
		return binary.NativeEndian.Uint64(b)
	case "i8":
		return int64(int8(b[0]))
	case "i16":
		return int64(int16(binary.NativeEndian.Uint16(b)))
	case "i32":
		return int64(int32(binary.NativeEndian.Uint32(b)))
	case "i64":
		return int64(binary.NativeEndian.Uint64(b))
	case "f64":
		return math.Float64frombits(binary.NativeEndian.Uint64(b))
	case "bool":
		return b[0] != 0
	case "time":
		return c.boot.Add(time.Duration(binary.NativeEndian.Uint64(b)))
	case "duration":
		return time.Duration(binary.NativeEndian.Uint64(b))
	case "ip":
		return netip.AddrFrom16([16]byte(b)).Unmap()
	}
	elem, n, _ := t.Array()
	if elem == "bytes" {
		return bytes.Clone(b[:n])
	}
	text, _, _ := bytes.Cut(b[:n], []byte{0})
	return strings.ToValidUTF8(string(text), "\uFFFD")
}
