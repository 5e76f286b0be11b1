package rowproto

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"trivet/internal/rows/rowfilter"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// Limits on messages from a node, far above the sizes that a module can produce.
const maxColumns, maxNameBytes, maxRows = 1024, 256, 1 << 22

// PeerWarning begins each warning of a module that concerns only the columns of
// [rowset.Columns.WithPeerNames].
const PeerWarning = "some rows of the last minute lack the names of their peers: "

// EncodeColumns returns the protobuf form of columns.
func EncodeColumns(columns rowset.Columns) []*rowv1.Column {
	out := make([]*rowv1.Column, len(columns))
	for i, c := range columns {
		out[i] = &rowv1.Column{Name: c.Name, Type: string(c.Type), Role: string(c.Role), Unit: c.Unit}
	}
	return out
}

// DecodeColumns validates and converts columns from a node.
func DecodeColumns(columns []*rowv1.Column) (rowset.Columns, error) {
	if len(columns) > maxColumns {
		return nil, fmt.Errorf("%d columns exceed the limit of %d", len(columns), maxColumns)
	}
	out := make(rowset.Columns, len(columns))
	for i, c := range columns {
		name, t := c.GetName(), rowset.Type(c.GetType())
		// A node must not be able to attribute rows to another node.
		if name == "" || len(name) > maxNameBytes || strings.ContainsFunc(name, unicode.IsControl) || strings.EqualFold(name, rowset.ColumnNode) {
			return nil, fmt.Errorf("invalid column name %.40q", name)
		}
		if !t.Numeric() && !slices.Contains([]rowset.Type{rowset.Text, rowset.Bytes, rowset.IP, rowset.JSON, rowset.Stack}, t) {
			return nil, fmt.Errorf("column %s has the unknown type %.40q", name, t)
		}
		out[i] = rowset.Column{Name: name, Type: t, Role: rowset.Role(c.GetRole()), Unit: c.GetUnit()}
	}
	return out, nil
}

// EncodeBlock returns the protobuf form of a valid block. It aliases b.Data.
func EncodeBlock(b rowset.Block) *rowv1.Block {
	return &rowv1.Block{Columns: EncodeColumns(b.Columns), Count: uint32(b.Len), Data: b.Data}
}

// maxTypedValues limits one message of [EncodeTyped], in which a value takes about 100 bytes of memory.
const maxTypedValues = 4096

// EncodeTyped returns a valid block as one or more messages with typed rows, for clients in other languages.
func EncodeTyped(b rowset.Block) []*rowv1.Block {
	last := &rowv1.Block{Columns: EncodeColumns(b.Columns)}
	blocks := []*rowv1.Block{last}
	for row := range b.Rows() {
		if len(last.Rows)*len(row) >= maxTypedValues {
			last = &rowv1.Block{Columns: last.Columns}
			blocks = append(blocks, last)
		}
		values := make([]*rowv1.Value, len(row))
		for i, v := range row {
			values[i] = encodeValue(b.Columns[i].Type, v)
		}
		last.Rows = append(last.Rows, &rowv1.Row{Values: values})
		last.Count++
	}
	return blocks
}

func encodeValue(t rowset.Type, v rowset.Value) *rowv1.Value {
	out := new(rowv1.Value)
	switch {
	case !v.Valid:
		// NULL has no kind.
	case t == rowset.Uint:
		out.Kind = &rowv1.Value_Unsigned{Unsigned: v.Number}
	case t == rowset.Int:
		out.Kind = &rowv1.Value_Signed{Signed: int64(v.Number)}
	case t == rowset.Float:
		out.Kind = &rowv1.Value_Number{Number: math.Float64frombits(v.Number)}
	case t == rowset.Bool:
		out.Kind = &rowv1.Value_Boolean{Boolean: v.Number != 0}
	case t == rowset.Time:
		out.Kind = &rowv1.Value_Time{Time: int64(v.Number)}
	case t == rowset.Duration:
		out.Kind = &rowv1.Value_Duration{Duration: int64(v.Number)}
	case t == rowset.IP:
		out.Kind = &rowv1.Value_Ip{Ip: fmt.Sprint(v.Any(t))}
	case t == rowset.Bytes || !utf8.Valid(v.Bytes):
		// A protobuf string must be valid UTF-8.
		out.Kind = &rowv1.Value_Raw{Raw: v.Bytes}
	default:
		out.Kind = &rowv1.Value_Text{Text: string(v.Bytes)}
	}
	return out
}

// DecodeBlock validates and converts a block from a node. The result aliases
// m. It is empty if m is nil.
func DecodeBlock(m *rowv1.Block) (rowset.Block, error) {
	columns, err := DecodeColumns(m.GetColumns())
	switch {
	case err != nil:
		return rowset.Block{}, err
	case m.GetCount() > maxRows:
		return rowset.Block{}, fmt.Errorf("%d rows exceed the limit of %d", m.GetCount(), maxRows)
	}
	b := rowset.Block{Columns: columns, Len: int(m.GetCount()), Data: m.GetData()}
	return b, b.Validate()
}

// EncodeConditions returns the protobuf form of conditions.
func EncodeConditions(conditions []rowfilter.Condition) []*rowv1.Condition {
	out := make([]*rowv1.Condition, len(conditions))
	for i, c := range conditions {
		out[i] = &rowv1.Condition{Column: c.Column, Operator: c.Operator, Values: c.Values}
	}
	return out
}

// DecodeConditions is the inverse of [EncodeConditions].
func DecodeConditions(conditions []*rowv1.Condition) []rowfilter.Condition {
	out := make([]rowfilter.Condition, len(conditions))
	for i, c := range conditions {
		out[i] = rowfilter.Condition{Column: c.GetColumn(), Operator: c.GetOperator(), Values: c.GetValues()}
	}
	return out
}
