package modbundle

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"trivet/rowset"
)

// Column describes a field of an event or of a polled entry.
type Column struct {
	Name string `json:"name"`
	// Field is the path of the C field, such as "proc.pid", if it differs from Name.
	Field string `json:"field,omitempty"`
	Type  Type   `json:"type,omitempty"`
	// Offset is the position in bytes. If it is nil, the column follows the previous
	// one under C layout rules.
	Offset *int `json:"offset,omitempty"`
	// Key places the column in the key of a polled entry instead of its value.
	Key bool `json:"key,omitempty"`
	// Bits is the width of a bit field, which starts Shift bits after Offset.
	Bits  int `json:"bits,omitempty"`
	Shift int `json:"shift,omitempty"`
	// Role is pid, cgroup, count, peerAddress, peerPort or [RoleNone]. The columns
	// peer_address and peer_port have their roles by default.
	Role rowset.Role `json:"role,omitempty"`
	// Unit is informational, such as "bytes". For times and durations, "us" and "ms"
	// give the unit of the field, which is otherwise nanoseconds.
	Unit string `json:"unit,omitempty"`
	// Enum maps integers to names and makes the column text.
	Enum map[string]string `json:"enum,omitempty"`
	// Names takes the names from the node, because they depend on its architecture or kernel.
	Names NameSource `json:"names,omitempty"`
	// Flags means that the names belong to bits. The names of the set bits are joined with "|".
	Flags bool `json:"flags,omitempty"`
	// NullIf is the integer that stands for an unknown value.
	NullIf Literal `json:"nullIf,omitempty"`
	// Length names the column that holds the number of valid bytes of an array.
	Length string `json:"length,omitempty"`
	// Family names the column that holds the address family or version of an ip.
	Family string `json:"family,omitempty"`
	// Stacks names the stack trace map that a stack ID refers to.
	Stacks string `json:"stacks,omitempty"`
	// Aggregate applies to the integers in a polled value.
	Aggregate Aggregate `json:"aggregate,omitempty"`
	// Histogram marks an array of bucket counts in a polled value, or a bucket
	// number in a key.
	Histogram Scale `json:"histogram,omitempty"`
	// Step multiplies the bounds of buckets, so it is the width of linear ones. The default is 1.
	Step uint64 `json:"step,omitempty"`
	// Private keeps the column of an observable module to the operator and debug roles.
	Private bool `json:"private,omitempty"`
	// Hidden omits the column from rows. Other columns can still refer to it.
	Hidden      bool   `json:"hidden,omitempty"`
	Description string `json:"description,omitempty"`
}

// A NameSource is a table of names for integers.
type NameSource string

// Name sources.
const (
	ErrnoNames    NameSource = "errno" // also negative ones, in a signed column
	SignalNames   NameSource = "signal"
	SyscallNames  NameSource = "syscall"
	OpenFlagNames NameSource = "openFlags"
	// KernelEnumPrefix is followed by the name of an enum. If the kernel has one that shares
	// a name with [Column.Enum], it replaces that.
	KernelEnumPrefix = "enum:"
)

func (s NameSource) isValid() bool {
	enum, isEnum := strings.CutPrefix(string(s), KernelEnumPrefix)
	return (isEnum && isIdentifier(enum)) || slices.Contains([]NameSource{ErrnoNames, SignalNames, SyscallNames, OpenFlagNames}, s)
}

// HasNames reports whether c turns an integer into text.
func (c Column) HasNames() bool { return len(c.Enum) > 0 || c.Names != "" }

// RoleNone overrides an inferred role.
const RoleNone rowset.Role = "none"

// Aggregate tells how a polled integer is combined over time and CPUs. Without one,
// a row has the value of the CPU that changed it.
type Aggregate string

// Aggregates.
const (
	Counter Aggregate = "counter" // the increase since the previous poll
	Gauge   Aggregate = "gauge"   // the current value, summed over CPUs
	Max     Aggregate = "max"     // the largest value of any CPU
	Min     Aggregate = "min"     // the smallest nonzero value of any CPU
)

// IsEventTime reports whether c supplies the first column of each row.
func (c Column) IsEventTime() bool {
	return c.Name == rowset.ColumnTime && c.Type.Logical() == rowset.Time
}

// Size returns the number of bytes that c occupies.
func (c Column) Size() int {
	if c.Bits > 0 {
		return (c.Shift + c.Bits + 7) / 8
	}
	size, _, _ := c.Type.Layout()
	return size
}

// PIDColumn names the column that has the pid role unless another column claims it.
const PIDColumn = "pid"

// PIDIndex returns the index of the column that identifies the process, or -1.
func (m *Manifest) PIDIndex() int {
	if i := slices.IndexFunc(m.Columns, func(c Column) bool { return c.Role == rowset.RolePID }); i >= 0 {
		return i
	}
	return slices.IndexFunc(m.Columns, func(c Column) bool { return c.Name == PIDColumn && c.Role == "" && c.Type.IsInteger() })
}

// ColumnIndex returns the index of the named column, or -1.
func (m *Manifest) ColumnIndex(name string) int {
	return slices.IndexFunc(m.Columns, func(c Column) bool { return c.Name == name })
}

// Offsets returns the offset of each column and the size of an event, a guest's row
// or a polled value. The column types must be valid.
func (m *Manifest) Offsets() (offsets []int, size int) {
	maxAlign := 1
	next := make(map[bool]int) // by Column.Key
	for _, c := range m.Columns {
		_, align, _ := c.Type.Layout()
		offset := (next[c.Key] + align - 1) / align * align
		if c.Offset != nil {
			offset, align = *c.Offset, 1
		}
		offsets = append(offsets, offset)
		next[c.Key] = offset + c.Size()
		if !c.Key {
			size, maxAlign = max(size, next[false]), max(maxAlign, align)
		}
	}
	return offsets, cmp.Or(m.Size, (size+maxAlign-1)/maxAlign*maxAlign)
}

// Schema returns the columns of the module's rows: the time, followed by the visible
// columns in order. A histogram becomes the columns low, high and, for an array,
// count.
func (m *Manifest) Schema() rowset.Columns {
	schema := rowset.Columns{{Name: rowset.ColumnTime, Type: rowset.Time, Observable: m.Observable}}
	pid := m.PIDIndex()
	for i, c := range m.Columns {
		if i == pid {
			c.Role = rowset.RolePID
		}
		if c.Role == "" {
			c.Role = m.findPeerRole(c)
		}
		if c.Type.StackRole() != "" && len(m.Programs) == 1 && m.Programs[0].Attach == Perf {
			c.Unit = fmt.Sprintf("%dHz", m.Programs[0].Hertz) // gives profiles their period
		}
		first := len(schema)
		schema = c.appendTo(schema)
		for j := first; j < len(schema); j++ {
			schema[j].Observable = m.Observable && !c.Private
		}
	}
	return schema
}

// appendTo appends the columns that c becomes in a row.
func (c Column) appendTo(schema rowset.Columns) rowset.Columns {
	switch {
	case c.Hidden || c.IsEventTime():
		// The event's time is already the first column.
	case c.IsHistogram():
		schema = append(schema,
			rowset.Column{Name: "low", Type: rowset.Uint, Role: rowset.RoleLow, Unit: c.Unit},
			rowset.Column{Name: "high", Type: rowset.Uint, Role: rowset.RoleHigh, Unit: c.Unit})
		if !c.Key {
			schema = append(schema, rowset.Column{Name: "count", Type: rowset.Uint, Role: rowset.RoleCount})
		}
	default:
		schema = append(schema, c.describe(schema))
	}
	return schema
}

// findPeerRole returns the role that c has by its name, unless another column claims it.
func (m *Manifest) findPeerRole(c Column) (role rowset.Role) {
	switch {
	case c.Name == "peer_address" && c.Type.Logical() == rowset.IP:
		role = rowset.RolePeerAddress
	case c.Name == "peer_port" && c.isPort():
		role = rowset.RolePeerPort
	}
	if c.Private || slices.ContainsFunc(m.Columns, func(other Column) bool { return other.Role == role }) {
		return ""
	}
	return role
}

func (c Column) isPort() bool { return c.Type.Logical() == rowset.Uint && !c.HasNames() }

// describe returns the schema entry of c, given the preceding entries.
func (c Column) describe(preceding rowset.Columns) rowset.Column {
	out := rowset.Column{Name: c.Name, Type: c.Type.Logical(), Role: c.Role, Unit: c.Unit}
	stack := c.Type.StackRole()
	if c.Role == RoleNone {
		out.Role = ""
	} else if stack != "" && preceding.IndexRole(stack) < 0 {
		out.Role = stack
	}
	if c.Key && out.Role == "" {
		out.Role = rowset.RoleKey
	}
	if out.Type == rowset.Time || out.Type == rowset.Duration {
		out.Unit = ""
	}
	if c.HasNames() {
		out.Type = rowset.Text
	}
	return out
}

// IsReserved reports whether trivet supplies a column with this name.
func IsReserved(name string) bool {
	switch name = strings.ToLower(name); name {
	case rowset.ColumnTime, rowset.ColumnNode, rowset.ColumnNamespace, rowset.ColumnPod, rowset.ColumnContainer, rowset.ColumnWorkload,
		rowset.ColumnPeerNamespace, rowset.ColumnPeerWorkload, rowset.ColumnPeerService, rowset.ColumnTable:
		return true
	}
	return strings.HasPrefix(name, "trivet_")
}

// ParseInteger parses a signed or unsigned 64-bit integer in Go syntax, and returns
// it in two's complement.
func ParseInteger(s string) (uint64, error) {
	if n, err := strconv.ParseInt(s, 0, 64); err == nil {
		return uint64(n), nil
	}
	return strconv.ParseUint(s, 0, 64)
}

// problems collects validation errors.
type problems []error

func (p *problems) require(ok bool, format string, args ...any) {
	if !ok {
		*p = append(*p, fmt.Errorf(format, args...))
	}
}

func (m *Manifest) validateColumns() error {
	if len(m.Columns) == 0 || len(m.Columns) > MaxColumns {
		return fmt.Errorf("columns: want 1 to %d, got %d", MaxColumns, len(m.Columns))
	}
	var p problems
	for i, c := range m.Columns {
		for _, err := range slices.Concat(c.validate(), c.validateHistogram(), m.validateReferences(c)) {
			p = append(p, fmt.Errorf("columns[%d] (%s): %w", i, c.Name, err))
		}
	}
	schema := m.Schema()
	for i, c := range schema {
		p.require(schema.Index(c.Name) == i || IsReserved(c.Name), "columns: duplicate name %s", c.Name)
		p.require(c.Role == "" || c.Role == rowset.RoleKey || schema.IndexRole(c.Role) == i,
			"columns: more than one has the role %s", c.Role)
	}
	p.require(schema.IndexRole(rowset.RoleLow) < 0 || schema.IndexRole(rowset.RoleCount) >= 0,
		"columns: a histogram key requires a column with the role count")
	if len(p) == 0 && m.Framing != Variable {
		// Offsets needs valid types, and records of variable length have no size to compare with.
		offsets, size := m.Offsets()
		for i, c := range m.Columns {
			p.require(c.Key || offsets[i]+c.Size() <= size, "columns[%d] (%s): extends beyond the size of %d bytes", i, c.Name, size)
		}
	}
	return errors.Join(p...)
}

func (c Column) validate() (p problems) {
	size, _, known := c.Type.Layout()
	integer := c.Type.IsInteger()
	p.require(isIdentifier(c.Name), "invalid name %q", c.Name)
	p.require(!IsReserved(c.Name) || c.IsEventTime(), "the name is reserved; choose another and set field: %s", c.Name)
	p.require(known, "unknown type %q", c.Type)
	p.require(len(c.Unit) <= maxName && len(c.Description) <= maxText, "unit or description is too long")
	p.require(c.Offset == nil || (*c.Offset >= 0 && *c.Offset < MaxRecordSize), "offset: must be between 0 and %d", MaxRecordSize-1)
	if c.Bits != 0 || c.Shift != 0 {
		fits := c.Bits > 0 && c.Bits <= 8*size && c.Shift >= 0 && c.Shift <= 64-c.Bits
		p.require(fits && (integer || c.Type == "bool"), "bits and shift: want a part of an integer within 64 bits")
	}
	p = append(p, c.validateRole()...)
	p = append(p, c.validateNames()...)
	if c.NullIf != "" {
		_, err := ParseInteger(string(c.NullIf))
		p.require(err == nil && c.Type.Logical().Numeric(), "nullIf: want an integer, on a numeric column")
	}
	p.require((c.Type == KernelStackID || c.Type == UserStackID) == (c.Stacks != ""), "stacks: required for stack IDs, and only for them")
	return p
}

func (c Column) validateRole() (p problems) {
	switch c.Role {
	case "", RoleNone:
	case rowset.RolePID, rowset.RoleCgroup, rowset.RoleCount:
		// An enum would make the column text.
		p.require(c.Type.IsInteger() && !c.HasNames(), "role %s requires an integer", c.Role)
	case rowset.RolePeerAddress:
		// The names of the peer would tell observers the address.
		p.require(c.Type.Logical() == rowset.IP && !c.Private, "role %s requires an IP address that is not private", c.Role)
	case rowset.RolePeerPort:
		p.require(c.isPort(), "role %s requires an unsigned integer", c.Role)
	default:
		p.require(false, "role %q: want pid, cgroup, count, peerAddress, peerPort or none", c.Role)
	}
	return p
}

// validateNames checks the settings that give names to numbers.
func (c Column) validateNames() (p problems) {
	p.require(!c.HasNames() || c.Type.IsInteger(), "enum requires an integer")
	p.require(c.Names == "" || c.Names.isValid(), "names %q: want errno, signal, syscall, openFlags or enum:NAME", c.Names)
	p.require(!c.Flags || c.HasNames(), "flags requires enum or names")
	for number := range c.Enum {
		_, err := ParseInteger(number)
		p.require(err == nil, "enum: %q is not an integer", number)
	}
	return p
}

// validateReferences checks the settings of c that depend on other parts of m.
func (m *Manifest) validateReferences(c Column) (p problems) {
	elem, _, array := c.Type.Array()
	isInteger := func(name string) bool {
		i := m.ColumnIndex(name)
		return i >= 0 && m.Columns[i].Type.IsInteger()
	}
	p.require(c.Length == "" || (array && isInteger(c.Length)), "length: want the name of an integer column, on an array")
	p.require(c.Family == "" || (c.Type == "ip" && isInteger(c.Family)), "family: want the name of an integer column, on an ip")
	// User addresses mean nothing without the mappings of their process.
	p.require(c.Type.StackRole() != rowset.RoleUserStack || m.PIDIndex() >= 0, "a user stack requires a %s column", PIDColumn)
	needsPoll := c.Key || c.Aggregate != "" || c.IsHistogram()
	p.require(m.Poll != nil || !needsPoll, "key, aggregate and histogram require poll")
	p.require(slices.Contains([]Aggregate{"", Counter, Gauge, Max, Min}, c.Aggregate),
		"aggregate %q: want counter, gauge, max or min", c.Aggregate)
	summable := !c.Key && (c.Type.IsInteger() || c.Type == "duration" || Type(elem).IsInteger())
	p.require(c.Aggregate == "" || summable, "aggregate requires integers in the value")
	return p
}
