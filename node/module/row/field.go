//go:build linux

package row

import (
	"encoding/binary"
	"math/bits"
	"strings"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// kind selects the conversion of a field.
type kind uint8

const (
	kindNumber kind = iota
	kindBool
	kindFloat32
	kindEnum
	kindTime
	kindBootTime
	kindStackID
	kindHostIP4
	// The remaining kinds are read as bytes.
	kindText
	kindArgs
	kindJSON
	kindBytes
	kindIP
	kindIPList
	kindStack
	kindArray
)

var kinds = map[string]kind{
	"bool": kindBool, "f32": kindFloat32, "time": kindTime, "bootTime": kindBootTime,
	"hostIP4": kindHostIP4, "ip": kindIP, "ip4": kindIP, "ipList": kindIPList,
	"text": kindText, "args": kindArgs, "json": kindJSON, "bytes": kindBytes,
	modbundle.UserStack: kindStack, modbundle.KernelStack: kindStack,
	modbundle.UserStackID: kindStackID, modbundle.KernelStackID: kindStackID,
}

// A field is a column prepared for decoding.
type field struct {
	kind         kind
	offset, size int
	// width is the size of the number, or of one array element.
	width int
	// A number is shifted left by high and then right by low bits, which extracts a
	// bit field and extends its sign.
	high, low         uint8
	signed, bigEndian bool
	nullable          bool
	null              uint64
	// scale converts a time or duration to nanoseconds. It is 1 for other numbers.
	scale uint64
	names map[uint64]string
	// masks lists the numbers that have names, for flags. Masks with more bits come first.
	masks []uint64
	// related holds the length of an array or the family of an address.
	related *field
	column  *modbundle.Column
}

func newField(c *modbundle.Column, offset int) field {
	f := field{offset: offset, size: c.Size(), width: c.Size(), scale: 1, column: c}
	base := c.Type
	elem, n, array := c.Type.Array()
	if array {
		base, f.width = modbundle.Type(elem), f.size/n
	}
	f.kind = kinds[string(base)]
	f.signed = base.Logical() == rowset.Int || f.kind == kindStackID
	f.bigEndian = strings.HasPrefix(string(base), "be")
	f.high = uint8(64 - 8*min(f.width, 8))
	f.low = f.high
	if c.Bits > 0 {
		f.high, f.low = uint8(64-c.Shift-c.Bits), uint8(64-c.Bits)
	}
	if array && base.IsInteger() {
		f.kind = kindArray
	}
	if t := base.Logical(); t == rowset.Time || t == rowset.Duration {
		f.scale = max(1, map[string]uint64{"us": 1e3, "ms": 1e6, "s": 1e9}[c.Unit])
		f.nullable = t == rowset.Time // zero is an unset time
	}
	if c.NullIf != "" {
		f.nullable, f.null = true, f.parse(string(c.NullIf))
	}
	if c.HasNames() {
		f.kind = kindEnum
		f.setNames()
	}
	return f
}

// parse converts an integer of a valid manifest to the width and sign of f, so that
// -1 also matches an unsigned field.
func (f *field) parse(text string) uint64 {
	n, _ := modbundle.ParseInteger(text)
	return f.extend(n << f.low)
}

// extend moves a number from the most significant bits of n to the least.
func (f *field) extend(n uint64) uint64 {
	if f.signed {
		return uint64(int64(n) >> (f.low & 63))
	}
	return n >> (f.low & 63)
}

// load returns the number at the start of b, which has at least f.width bytes.
func (f *field) load(b []byte) (n uint64) {
	if len(b) >= 8 {
		n = binary.LittleEndian.Uint64(b)
	} else {
		for i, x := range b {
			n |= uint64(x) << (8 * i)
		}
	}
	if f.bigEndian {
		n = bits.ReverseBytes64(n) >> (64 - 8*f.width)
	}
	return f.extend(n << (f.high & 63))
}

// read returns the number in record. ok is false if it is absent or NULL.
func (f *field) read(record []byte) (n uint64, ok bool) {
	if f == nil || f.offset+f.size > len(record) {
		return 0, false
	}
	n = f.load(record[f.offset:])
	return n, !f.nullable || n != f.null
}
