package rows

import (
	"fmt"
	"slices"
	"time"

	"trivet/internal/rows/rowfilter"
	"trivet/rowset"
)

type (
	// A Block holds Len encoded rows with the same Columns. Its Rows method decodes them.
	Block = rowset.Block
	// A Column has a Name, a Type, and optionally a Role and a Unit.
	Column = rowset.Column
	// Columns lists the columns of a row in order.
	Columns = rowset.Columns
	// A Type is "uint", "int", "float", "bool", "time", "duration", "text", "bytes",
	// "ip", "json" or "stack".
	Type = rowset.Type
	// A Value is one field of a row. Its Any method returns it as a Go value.
	Value = rowset.Value
	// A Condition is a filter with the fields and rules of the message trivet.row.v1.Condition.
	Condition = rowset.Condition
)

// ParseCondition parses a column name, an operator and a value, such as "pid>=12".
func ParseCondition(text string) (Condition, error) { return rowfilter.Parse(text) }

// A Scope restricts the stored rows of every module. The zero value selects all rows.
type Scope struct {
	// Since is the earliest time of a row, and Until the first time that is too late.
	// A zero bound is open.
	Since, Until time.Time
	// Conditions must all hold.
	Conditions []Condition
	// Partial turns the failure of a node into a warning, unless all nodes fail. Rows
	// that the node sent before it failed are kept.
	Partial bool
}

// allConditions returns the conditions, including the conditions for the period.
func (s Scope) allConditions() []Condition {
	all := slices.Clone(s.Conditions)
	add := func(operator string, bound time.Time) {
		if !bound.IsZero() {
			value := bound.UTC().Format(time.RFC3339Nano)
			all = append(all, Condition{Column: rowset.ColumnTime, Operator: operator, Values: []string{value}})
		}
	}
	add(rowfilter.GreaterEqual, s.Since)
	add(rowfilter.Less, s.Until)
	return all
}

// WarningKind classifies a [Warning].
type WarningKind string

// Kinds of warnings.
const (
	// WarningNode means that a node's rows could not be read.
	WarningNode WarningKind = "node"
	// WarningGap means that the selected workloads may lack rows in the selected period.
	WarningGap WarningKind = "gap"
	// WarningRemoved means that a node that held rows of the selected period has been removed. The
	// message names the nodes.
	WarningRemoved WarningKind = "removed"
	// WarningLate means that a node has yet to process a part of the selected period. The
	// message names the node.
	WarningLate WarningKind = "late"
	// WarningDegraded means that a module is not working fully.
	WarningDegraded WarningKind = "degraded"
	// WarningPeers means that some rows lack the names of their peers. Their other columns are complete.
	WarningPeers WarningKind = "peers"
	// WarningInexact means that some numbers are estimates.
	WarningInexact WarningKind = "inexact"
)

// A Warning describes a way in which a result may be incomplete or inexact. Callers
// should show it to the user.
type Warning struct {
	Kind WarningKind `json:"kind"`
	// Node and Module are empty if the warning concerns the whole result.
	Node   string `json:"node,omitempty"`
	Module string `json:"module,omitempty"`
	// Message can contain text from the node, including control characters.
	Message string `json:"message"`
}

// String returns the message with its module and node.
func (w Warning) String() string {
	if w.Node == "" || w.Kind == WarningLate {
		return w.Message
	}
	return fmt.Sprintf("%s on node %s: %s", w.Module, w.Node, w.Message)
}
