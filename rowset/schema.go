package rowset

import (
	"slices"
	"strings"
)

// Type is the logical type of a column.
type Type string

// Types whose values are numbers.
const (
	Uint     Type = "uint"     // all 64 bits
	Int      Type = "int"      // two's complement
	Float    Type = "float"    // IEEE 754 bits
	Bool     Type = "bool"     // 0 or 1
	Time     Type = "time"     // Unix nanoseconds
	Duration Type = "duration" // nanoseconds, in two's complement
)

// Types whose values are bytes.
const (
	// Text holds the bytes that the module produced, which need not be valid UTF-8.
	Text  Type = "text"
	Bytes Type = "bytes"
	// IP is an address of 4 or 16 bytes.
	IP Type = "ip"
	// JSON is a valid JSON document, such as an array of numbers.
	JSON Type = "json"
	// Stack is a list of frames separated by semicolons, outermost first.
	Stack Type = "stack"
)

// Numeric reports whether the values of t are in [Value.Number].
func (t Type) Numeric() bool {
	switch t {
	case Uint, Int, Float, Bool, Time, Duration:
		return true
	}
	return false
}

// Role tells consumers how to interpret a column. Most columns have none.
type Role string

// Column roles. Only RoleKey may appear more than once in a schema.
const (
	// RolePID is a process or thread ID in the kernel's initial PID namespace.
	RolePID Role = "pid"
	// RoleCgroup is a cgroup v2 ID.
	RoleCgroup Role = "cgroup"
	// RoleKey is a part of the key of a polled map.
	RoleKey Role = "key"
	// RoleCount is the number of occurrences that the row represents. Counts of
	// different rows can be added.
	RoleCount Role = "count"
	// RoleLow and RoleHigh are the inclusive bounds of a histogram bucket. A
	// histogram has one row for each non-empty bucket, key and interval. The upper
	// bound of the last bucket is NULL.
	RoleLow  Role = "low"
	RoleHigh Role = "high"
	// RoleKernelStack and RoleUserStack distinguish the stacks of a profile.
	RoleKernelStack Role = "kernelStack"
	RoleUserStack   Role = "userStack"
	// RolePeerAddress and RolePeerPort are the other end of a connection, as the row's
	// process sees it.
	RolePeerAddress Role = "peerAddress"
	RolePeerPort    Role = "peerPort"
)

// Names of the columns that trivet supplies.
const (
	// ColumnTime is the first column of every module: the time of the event if the
	// module records one, and otherwise the time at which the worker read it.
	ColumnTime = "time"
	// ColumnNode is added when the rows of several nodes are combined.
	ColumnNode = "node"
	// ColumnTable is added when the rows of several tables are printed together.
	ColumnTable = "table"
	// The node appends these four columns. They are NULL outside known containers.
	ColumnNamespace = "namespace"
	ColumnPod       = "pod"
	ColumnContainer = "container"
	ColumnWorkload  = "workload"
	// The node appends these three to rows with a [RolePeerAddress]. They are NULL if
	// they are unknown, or if the reader may not observe the peer.
	ColumnPeerNamespace = "peer_namespace"
	ColumnPeerWorkload  = "peer_workload"
	ColumnPeerService   = "peer_service"
)

// A Column describes one value of each row.
type Column struct {
	Name string `json:"name"`
	Type Type   `json:"type"`
	Role Role   `json:"role,omitempty"`
	// Unit is informational, such as "bytes".
	Unit string `json:"unit,omitempty"`
	// Observable lets the users who observe a row's workload read the column. It is known
	// only on the node.
	Observable bool `json:"observable,omitempty"`
}

// Columns lists the columns of a row in order.
type Columns []Column

// Index returns the position of the named column, or -1. Like SQL, it ignores case.
func (cs Columns) Index(name string) int {
	return slices.IndexFunc(cs, func(c Column) bool { return strings.EqualFold(c.Name, name) })
}

// IndexRole returns the position of the first column with the role, or -1.
func (cs Columns) IndexRole(role Role) int {
	return slices.IndexFunc(cs, func(c Column) bool { return c.Role == role })
}

// WithPodNames returns the columns of a module followed by the four that name a row's
// container. It does not modify cs.
func (cs Columns) WithPodNames() Columns {
	return cs.withNames(ColumnNamespace, ColumnPod, ColumnContainer, ColumnWorkload)
}

// WithPeerNames is like WithPodNames for the three columns that name a row's peer. It
// returns cs if the rows have none.
func (cs Columns) WithPeerNames() Columns {
	if cs.IndexRole(RolePeerAddress) < 0 {
		return cs
	}
	return cs.withNames(ColumnPeerNamespace, ColumnPeerWorkload, ColumnPeerService)
}

func (cs Columns) withNames(names ...string) Columns {
	observable := slices.ContainsFunc(cs, func(c Column) bool { return c.Observable })
	cs = slices.Clip(cs)
	for _, name := range names {
		cs = append(cs, Column{Name: name, Type: Text, Observable: observable})
	}
	return cs
}
