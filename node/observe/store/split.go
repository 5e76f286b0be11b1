package store

import (
	"math"
	"slices"
	"time"

	"trivet/rowset"
)

// A part holds the rows that one namespace has in a block.
type part struct {
	rowset.Block
	// namespace is empty for the rows outside pods.
	namespace string
	// earliest and latest bound the time column, in Unix nanoseconds.
	earliest, latest int64
}

// A splitter groups rows by namespace. The zero value is ready to use. It is not safe for
// concurrent use.
type splitter struct {
	runs []run
	data []byte
}

// A run is size bytes of consecutive rows that belong to one part.
type run struct{ part, size int }

// split returns the parts of a valid block, in the order of their first rows. Their data is
// valid until b changes or split is called again. now stands for a NULL time.
func (s *splitter) split(b rowset.Block, now time.Time) (parts []part) {
	column, places := b.Columns.Index(rowset.ColumnNamespace), make(map[string]int)
	var sizes []int
	var p *part
	s.runs = s.runs[:0]
	for row, encoded := range b.Select(0, column) {
		var namespace []byte
		if column >= 0 {
			namespace = row[column].Bytes
		}
		if p == nil || p.namespace != string(namespace) {
			i, known := places[string(namespace)]
			if !known {
				i, sizes = len(parts), append(sizes, 0)
				parts = append(parts, part{rowset.Block{Columns: b.Columns}, string(namespace), math.MaxInt64, math.MinInt64})
				places[parts[i].namespace] = i
			}
			p, s.runs = &parts[i], append(s.runs, run{part: i})
		}
		at := int64(row[0].Number)
		if !row[0].Valid {
			at = now.UnixNano()
		}
		p.Len, p.earliest, p.latest = p.Len+1, min(p.earliest, at), max(p.latest, at)
		s.runs[len(s.runs)-1].size += len(encoded)
	}
	// The block has one namespace, so no rows need to be copied.
	if len(parts) == 1 {
		parts[0].Data = b.Data
		return parts
	}

	for _, r := range s.runs {
		sizes[r.part] += r.size
	}
	s.data = slices.Grow(s.data[:0], len(b.Data))
	at := 0
	for i, size := range sizes {
		parts[i].Data = s.data[at : at : at+size]
		at += size
	}
	rest := b.Data
	for _, r := range s.runs {
		parts[r.part].Data, rest = append(parts[r.part].Data, rest[:r.size]...), rest[r.size:]
	}
	return parts
}
