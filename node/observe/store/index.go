package store

import (
	"maps"
	"slices"

	"github.com/google/uuid"

	"trivet/rowset"
)

// A Position describes the numbering of a module's rows.
type Position struct {
	// ID is the identity under which row IDs are unique. It is zero while the
	// database cannot be opened.
	ID uuid.UUID `json:"id"`
	// The stored rows have IDs from First up to, but not including, Next. Eviction leaves holes.
	First uint64 `json:"first"`
	Next  uint64 `json:"next"`
	// Exported is the value last passed to [Log.SetExported]. After a crash, it
	// may be an earlier one.
	Exported uint64 `json:"exported"`
	// Rows counts the stored rows, and Unexported the rows from the ID Exported on.
	Rows       uint64 `json:"rows"`
	Unexported uint64 `json:"unexported"`
}

// An index describes the blocks of a database. A copy is unaffected by later changes.
type index struct {
	Position
	Versions []version `json:"versions"` // oldest first
	// Bytes is the space that the blocks of each namespace take. It is replaced, never modified.
	Bytes map[string]int64 `json:"bytes"`
}

// A version gives the columns of the rows from First to the next version.
type version struct {
	First   uint64         `json:"first"`
	Columns rowset.Columns `json:"columns"`
}

// add assigns row IDs to b and returns the first one.
func (x *index) add(b rowset.Block) (first uint64) {
	if n := len(x.Versions); n == 0 || !slices.Equal(x.Versions[n-1].Columns, b.Columns) {
		if n > 0 && x.Versions[n-1].First == x.Next {
			n-- // that version has no rows
		}
		x.Versions = append(x.Versions[:n:n], version{First: x.Next, Columns: b.Columns})
	}
	first = x.Next
	x.Next += uint64(b.Len)
	x.trim(x.First)
	return first
}

// count updates the numbers of rows and bytes for a replacement of blocks.
func (x *index) count(removed, added []storedBlock) {
	bytes := make(map[string]int64, len(x.Bytes))
	maps.Copy(bytes, x.Bytes)
	x.Bytes = bytes
	for _, b := range added {
		bytes[b.namespace] += b.size + blockOverhead
		x.Rows += b.count
		if b.first >= x.Exported {
			x.Unexported += b.count
		}
	}
	for _, b := range removed {
		bytes[b.namespace] -= b.size + blockOverhead
		if bytes[b.namespace] <= 0 {
			delete(bytes, b.namespace)
		}
		x.Rows -= min(b.count, x.Rows) // b may be damaged
		if b.first >= x.Exported {
			x.Unexported -= min(b.count, x.Unexported)
		}
	}
}

// withoutRows returns a copy of x that counts no rows.
func (x *index) withoutRows() index {
	empty := *x
	empty.Rows, empty.Unexported, empty.Bytes = 0, 0, nil
	return empty
}

// trim forgets the versions of the rows before first.
func (x *index) trim(first uint64) {
	x.First = first
	for len(x.Versions) > 1 && x.Versions[1].First <= first {
		x.Versions = x.Versions[1:]
	}
}

// columnsAt returns the columns of a stored row.
func (x *index) columnsAt(row uint64) rowset.Columns {
	for _, v := range slices.Backward(x.Versions) {
		if v.First <= row {
			return v.Columns
		}
	}
	return nil
}
