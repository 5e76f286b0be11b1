//go:build linux

package row

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// Symbols appends the folded form of a stack, whose addresses are innermost first.
type Symbols interface {
	AppendUser(dst []byte, pid uint32, addresses []uint64, truncated bool) []byte
	AppendKernel(dst []byte, addresses []uint64, truncated bool) []byte
}

// A Decoder converts the records of one module to rows. It is not safe for concurrent
// use.
type Decoder struct {
	// Symbols resolves stacks. Without it, they are NULL.
	Symbols Symbols
	// LookupStack returns the value of a stack trace map, or nil. It is required if the
	// module has stack IDs.
	LookupStack func(stacks string, id int32) []byte

	visible   []*field
	time, pid *field // may be nil
	// now is the time of rows that have none. monotonic and boot are the origins of
	// the kernel's clocks. All are in Unix nanoseconds.
	now, monotonic, boot uint64
	scratch              []byte
	addresses            []uint64
}

// NewDecoder returns a decoder for a valid manifest. For a polled module, a record is
// a key of keySize bytes followed by its value.
func NewDecoder(m *modbundle.Manifest, keySize int) *Decoder {
	d := new(Decoder)
	offsets, _ := m.Offsets()
	fields := make([]field, len(m.Columns))
	for i, c := range m.Columns {
		if !c.Key {
			offsets[i] += keySize
		}
		fields[i] = newField(&m.Columns[i], offsets[i])
		if name := cmp.Or(c.Length, c.Family); name != "" {
			fields[i].related = &fields[m.ColumnIndex(name)]
		}
		if c.IsEventTime() {
			d.time = &fields[i]
		} else if !c.Hidden {
			d.visible = append(d.visible, &fields[i])
		}
	}
	if i := m.PIDIndex(); i >= 0 {
		d.pid = &fields[i]
	}
	d.ReadClocks()
	return d
}

// ReadClocks sets the time of subsequent rows that record none to the current time.
func (d *Decoder) ReadClocks() {
	d.now = uint64(time.Now().UnixNano())
	updateOrigin(&d.monotonic, unix.CLOCK_MONOTONIC)
	updateOrigin(&d.boot, unix.CLOCK_BOOTTIME)
}

// updateOrigin changes the origin of a clock only if it is provably wrong, as after a
// step of the system time. Measurement jitter would otherwise reorder events.
func updateOrigin(origin *uint64, clock int32) {
	const tolerance = uint64(100 * time.Microsecond)
	var t unix.Timespec
	before := time.Now().UnixNano()
	_ = unix.ClockGettime(clock, &t) // cannot fail
	earliest, latest := uint64(before-t.Nano()), uint64(time.Now().UnixNano()-t.Nano())
	if *origin+tolerance < earliest || *origin > latest+tolerance {
		*origin = earliest + (latest-earliest)/2
	}
}

// SetOrigins sets the times at which the kernel's clocks were 0, in Unix nanoseconds, for
// records from another boot. ReadClocks undoes it.
func (d *Decoder) SetOrigins(monotonic, boot uint64) { d.monotonic, d.boot = monotonic, boot }

// SetTime sets the time of subsequent rows that record none, in nanoseconds of the
// monotonic clock.
func (d *Decoder) SetTime(monotonic uint64) { d.now = d.UnixTime(monotonic) }

// UnixTime converts a reading of the monotonic clock to Unix nanoseconds.
func (d *Decoder) UnixTime(monotonic uint64) uint64 { return d.monotonic + monotonic }

// AppendRow appends the row for record to data. Fields beyond the end of the record
// are NULL.
func (d *Decoder) AppendRow(data, record []byte) []byte {
	data = d.appendTime(data, record)
	for _, f := range d.visible {
		data = d.appendField(data, f, record)
	}
	return data
}

func (d *Decoder) appendTime(data, record []byte) []byte {
	if n, ok := d.time.read(record); ok {
		return d.appendNumber(data, d.time, n, record)
	}
	return rowset.AppendNumber(data, d.now)
}

func (d *Decoder) appendField(data []byte, f *field, record []byte) []byte {
	if f.kind >= kindText && f.offset <= len(record) {
		return d.appendBytes(data, f, record)
	}
	n, ok := f.read(record)
	switch {
	case !ok:
		return rowset.AppendNull(data)
	case f.kind == kindNumber:
		return rowset.AppendNumber(data, n*f.scale)
	}
	return d.appendNumber(data, f, n, record)
}

func (d *Decoder) appendNumber(data []byte, f *field, n uint64, record []byte) []byte {
	n *= f.scale
	switch f.kind {
	case kindBool:
		n = min(n, 1)
	case kindFloat32:
		n = math.Float64bits(float64(math.Float32frombits(uint32(n))))
	case kindTime:
		n += d.monotonic
	case kindBootTime:
		n += d.boot
	case kindEnum:
		if name, ok := f.names[n]; ok {
			return rowset.AppendBytes(data, name)
		}
		return d.appendScratch(data, f.formatUnnamed(d.scratch, n))
	case kindHostIP4:
		return d.appendScratch(data, binary.BigEndian.AppendUint32(d.scratch, uint32(n)))
	case kindStackID:
		return d.appendStack(data, f, d.LookupStack(f.column.Stacks, int32(n)), record)
	}
	return rowset.AppendNumber(data, n)
}

// appendScratch appends a value that was built in d.scratch, and keeps its memory.
func (d *Decoder) appendScratch(data, value []byte) []byte {
	d.scratch = value[:0]
	return rowset.AppendBytes(data, value)
}

func (f *field) format(text []byte, n uint64) []byte {
	if f.signed {
		return strconv.AppendInt(text, int64(n), 10)
	}
	return strconv.AppendUint(text, n, 10)
}

func (d *Decoder) appendBytes(data []byte, f *field, record []byte) []byte {
	// A record of variable length may end inside its last field.
	b := record[f.offset:min(f.offset+f.size, len(record))]
	related, hasRelated := f.related.read(record)
	if f.kind == kindIP {
		return appendIP(data, f, b, related)
	}
	if hasRelated {
		// Except for an address, the related column is the length. The module supplies it, so it
		// may be out of range.
		b = b[:min(max(int64(related), 0), int64(len(b)))]
	}
	switch f.kind {
	case kindText, kindJSON:
		if hasRelated {
			b = bytes.TrimRight(b, "\x00")
		} else if end := bytes.IndexByte(b, 0); end >= 0 {
			b = b[:end]
		}
		if f.kind == kindJSON && !json.Valid(b) {
			return rowset.AppendNull(data)
		}
	case kindArgs:
		if !hasRelated {
			// An empty argument ends the list.
			b, _, _ = bytes.Cut(b, []byte{0, 0})
		}
		return d.appendScratch(data, quoteArgs(d.scratch, b))
	case kindIPList:
		return d.appendScratch(data, formatIPs(d.scratch, b))
	case kindStack:
		return d.appendStack(data, f, b, record)
	case kindArray:
		return d.appendArray(data, f, len(b)/f.width, func(i int) uint64 { return f.load(b[i*f.width:]) })
	}
	return rowset.AppendBytes(data, b)
}

// quoteArgs appends NUL-terminated arguments as a command line that a POSIX shell would split
// into the same arguments.
func quoteArgs(text, args []byte) []byte {
	for len(args) > 0 {
		var arg []byte
		arg, args, _ = bytes.Cut(args, []byte{0})
		if len(arg) > 0 && !slices.ContainsFunc(arg, needsQuotes) {
			text = append(text, arg...)
		} else {
			text = append(text, '\'')
			text = append(text, bytes.ReplaceAll(arg, []byte(`'`), []byte(`'\''`))...)
			text = append(text, '\'')
		}
		if len(args) > 0 {
			text = append(text, ' ')
		}
	}
	return text
}

func needsQuotes(c byte) bool {
	return c <= ' ' || strings.IndexByte("!\"#$&'()*;<>?[\\]^`{|}~", c) >= 0
}

func formatIPs(text, list []byte) []byte {
	for ; len(list) >= 16; list = list[16:] {
		text = append(netip.AddrFrom16([16]byte(list)).Unmap().AppendTo(text), ' ')
	}
	return bytes.TrimSuffix(text, []byte(" "))
}

// appendIP accepts an address family or an IP version as family.
func appendIP(data []byte, f *field, b []byte, family uint64) []byte {
	switch {
	case len(b) < f.size:
		return rowset.AppendNull(data)
	case f.size == 4, family == unix.AF_INET, family == 4:
		b = b[:4]
	case f.related != nil && family != unix.AF_INET6 && family != 6:
		return rowset.AppendNull(data)
	case netip.AddrFrom16([16]byte(b)).Is4In6():
		b = b[12:]
	}
	return rowset.AppendBytes(data, b)
}

func (d *Decoder) appendArray(data []byte, f *field, n int, element func(int) uint64) []byte {
	text := append(d.scratch, '[')
	for i := range n {
		if i > 0 {
			text = append(text, ',')
		}
		text = f.format(text, element(i))
	}
	return d.appendScratch(data, append(text, ']'))
}

// appendStack appends the folded form of frames, or NULL if frames is nil.
func (d *Decoder) appendStack(data []byte, f *field, frames, record []byte) []byte {
	if frames == nil || d.Symbols == nil {
		return rowset.AppendNull(data)
	}
	d.addresses = d.addresses[:0]
	for b := frames; len(b) >= 8 && binary.LittleEndian.Uint64(b) != 0; b = b[8:] {
		d.addresses = append(d.addresses, binary.LittleEndian.Uint64(b))
	}
	truncated := 8*len(d.addresses) == f.size || (f.kind == kindStackID && 8*len(d.addresses) == len(frames))
	if f.kind == kindStack && f.size == 8 {
		truncated = false // the field names one function
	}
	if f.column.Type.StackRole() == rowset.RoleKernelStack {
		return d.appendScratch(data, d.Symbols.AppendKernel(d.scratch, d.addresses, truncated))
	}
	pid, _ := d.pid.read(record)
	return d.appendScratch(data, d.Symbols.AppendUser(d.scratch, uint32(pid), d.addresses, truncated))
}
