package rowprint

import (
	"bytes"
	"cmp"
	"slices"

	"trivet/rowset"
)

const (
	// maxTopSize is the estimated memory at which a top list is printed early.
	maxTopSize = 64 << 20
	// entrySize is the size of a topEntry.
	entrySize = 72
)

// A topList collects the entries of polled maps for sorting.
type topList struct {
	entries []topEntry
	shapes  []rowset.Columns // entries with different columns are ranked apart
	size    int
}

type topEntry struct {
	shape int // index of its columns
	rank  uint64
	row   rowset.Block
}

// rankColumn returns the column that orders the entries of a polled map: the count,
// or else the first integer outside the key. It returns -1 for events.
func rankColumn(columns rowset.Columns) int {
	if i := columns.IndexRole(rowset.RoleCount); i >= 0 || columns.IndexRole(rowset.RoleKey) < 0 {
		return i
	}
	return slices.IndexFunc(columns, func(c rowset.Column) bool {
		return c.Role == "" && (c.Type == rowset.Uint || c.Type == rowset.Int || c.Type == rowset.Duration)
	})
}

func (l *topList) add(b rowset.Block) {
	i := rankColumn(b.Columns)
	shape := slices.IndexFunc(l.shapes, func(columns rowset.Columns) bool { return slices.Equal(columns, b.Columns) })
	if shape < 0 {
		shape, l.shapes = len(l.shapes), append(l.shapes, b.Columns)
	}
	b.Data = bytes.Clone(b.Data)
	for row, encoded := range b.Rows() {
		rank := row[i].Number
		if b.Columns[i].Type != rowset.Uint {
			rank ^= 1 << 63 // negative numbers rank lowest
		}
		l.entries = append(l.entries, topEntry{shape, rank, rowset.Block{Columns: b.Columns, Len: 1, Data: encoded}})
	}
	l.size += len(b.Data) + b.Len*entrySize
}

// printTop prints the collected entries as a new table, largest first.
func (p *Printer) printTop() error {
	top := p.top
	p.top = topList{}
	slices.SortStableFunc(top.entries, func(a, b topEntry) int { return cmp.Compare(b.rank, a.rank) })
	for shape := range top.shapes {
		p.rows.headed = false
		entries := slices.DeleteFunc(slices.Clone(top.entries), func(e topEntry) bool { return e.shape != shape })
		for _, e := range entries {
			if err := p.rows.add(e.row); err != nil {
				return err
			}
		}
		if err := p.rows.flush(); err != nil {
			return err
		}
	}
	return nil
}
