package rowproto

import (
	"fmt"
	"slices"
	"strings"
	"unicode"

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
		malformed := name == "" || len(name) > maxNameBytes || strings.ContainsFunc(name, unicode.IsControl)
		// A node must not be able to attribute rows to another node.
		if malformed || strings.EqualFold(name, rowset.ColumnNode) {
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

// Reasons with which a node ends the watch of a question.
const (
	// ReasonQuestionEnded means that the manager no longer lists the question. It gives the same reason for a renewal.
	ReasonQuestionEnded = "QUESTION_ENDED"
	// ReasonQuestionFailed means that the node has given the question up.
	ReasonQuestionFailed = "QUESTION_FAILED"
)
