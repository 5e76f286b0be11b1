package modbundle

import (
	"strconv"
	"strings"

	"trivet/rowset"
)

// Type is the representation of a column in memory:
//
//   - u8 to u64, i8 to i64, f32, f64 and bool, as in C; be16 to be64 are big-endian
//   - arrays of integers, such as u32[8]
//   - time and bootTime, a u64 from bpf_ktime_get_ns or bpf_ktime_get_boot_ns
//   - duration, a u64 of nanoseconds
//   - ip, 16 bytes, with IPv4 mapped to ::ffff:a.b.c.d unless the column has a family
//   - ip4 and hostIP4, 4 bytes in network and host order
//   - bytes[N]; text[N] and json[N], which end at the first NUL
//   - args[N], strings separated by NUL, which are quoted as for a shell and joined with spaces
//   - ipList[N], up to N of type ip, which are joined with spaces
//   - kernelStack[N] and userStack[N], up to N u64 addresses, innermost first and
//     terminated by zero; user stacks require a pid column
//   - kernelStackID and userStackID, an i32 from bpf_get_stackid
type Type string

// Names of the stack types.
const (
	UserStack     = "userStack"
	KernelStack   = "kernelStack"
	UserStackID   = "userStackID"
	KernelStackID = "kernelStackID"
)

// Size limits.
const (
	// MaxLength limits an array, in bytes.
	MaxLength = 64 << 10
	// MaxRecordSize limits an event or a polled value, in bytes.
	MaxRecordSize = 1 << 20
)

type typeInfo struct {
	size    int
	logical rowset.Type
}

var scalars = map[Type]typeInfo{
	"u8": {1, rowset.Uint}, "u16": {2, rowset.Uint}, "u32": {4, rowset.Uint}, "u64": {8, rowset.Uint},
	"i8": {1, rowset.Int}, "i16": {2, rowset.Int}, "i32": {4, rowset.Int}, "i64": {8, rowset.Int},
	"be16": {2, rowset.Uint}, "be32": {4, rowset.Uint}, "be64": {8, rowset.Uint},
	"f32": {4, rowset.Float}, "f64": {8, rowset.Float}, "bool": {1, rowset.Bool},
	"time": {8, rowset.Time}, "bootTime": {8, rowset.Time}, "duration": {8, rowset.Duration},
	"ip": {16, rowset.IP}, "ip4": {4, rowset.IP}, "hostIP4": {4, rowset.IP},
	UserStackID: {4, rowset.Stack}, KernelStackID: {4, rowset.Stack},
}

var elements = map[string]typeInfo{
	"text": {1, rowset.Text}, "args": {1, rowset.Text}, "json": {1, rowset.JSON}, "bytes": {1, rowset.Bytes},
	"ipList":  {16, rowset.Text},
	UserStack: {8, rowset.Stack}, KernelStack: {8, rowset.Stack},
}

// lookupElement returns the size of an element and the logical type of its array.
func lookupElement(name string) typeInfo {
	if Type(name).IsInteger() {
		return typeInfo{scalars[Type(name)].size, rowset.JSON}
	}
	return elements[name]
}

// ArrayOf returns the type elem[n].
func ArrayOf(elem string, n int) Type { return Type(elem + "[" + strconv.Itoa(n) + "]") }

// Array splits a type such as text[N] into its element name and length. ok is false
// for other types.
func (t Type) Array() (elem string, n int, ok bool) {
	elem, rest, _ := strings.Cut(string(t), "[")
	n, _ = strconv.Atoi(strings.TrimSuffix(rest, "]"))
	if size := lookupElement(elem).size; size == 0 || n < 1 || n > MaxLength/size || ArrayOf(elem, n) != t {
		return "", 0, false
	}
	return elem, n, true
}

// Layout returns the size and alignment of t in bytes, and whether t is valid.
func (t Type) Layout() (size, align int, ok bool) {
	if elem, n, ok := t.Array(); ok {
		align = lookupElement(elem).size
		return n * align, align, true
	}
	info, ok := scalars[t]
	if t == "ip" || !ok {
		return info.size, 1, ok
	}
	return info.size, info.size, true
}

// Logical returns the type that values of t have in rows, or "" if t is invalid.
func (t Type) Logical() rowset.Type {
	if elem, _, ok := t.Array(); ok {
		return lookupElement(elem).logical
	}
	return scalars[t].logical
}

// IsInteger reports whether t is a signed or unsigned integer.
func (t Type) IsInteger() bool {
	return scalars[t].logical == rowset.Uint || scalars[t].logical == rowset.Int
}

// StackRole returns the role of a stack type, and "" for other types.
func (t Type) StackRole() rowset.Role {
	switch {
	case strings.HasPrefix(string(t), UserStack):
		return rowset.RoleUserStack
	case strings.HasPrefix(string(t), KernelStack):
		return rowset.RoleKernelStack
	}
	return ""
}
