package sink

import (
	"math"
	"slices"
	"time"

	"trivet/proto/trivet/row/v1/rowset"
)

// A Part holds the rows that one namespace has in a block.
type Part struct {
	rowset.Block
	// Namespace is empty for the rows outside pods.
	Namespace string
	// Earliest and Latest bound the time column, in Unix nanoseconds.
	Earliest, Latest int64
}

// A Splitter groups rows by namespace. The zero value is ready to use. It is not safe for
// concurrent use.
type Splitter struct {
	runs []run
	data []byte
}

// A run is size bytes of consecutive rows that belong to one part.
type run struct{ part, size int }

// Split returns the parts of a valid block, in the order of their first rows. Their data is
// valid until b changes or Split is called again. now stands for a NULL time.
func (s *Splitter) Split(b rowset.Block, now time.Time) (parts []Part) {
	column, places := b.Columns.Index(rowset.ColumnNamespace), make(map[string]int)
	var sizes []int
	var p *Part
	s.runs = s.runs[:0]
	for row, encoded := range b.Select(0, column) {
		var namespace []byte
		if column >= 0 {
			namespace = row[column].Bytes
		}
		if p == nil || p.Namespace != string(namespace) {
			i, known := places[string(namespace)]
			if !known {
				i, sizes = len(parts), append(sizes, 0)
				parts = append(parts, Part{rowset.Block{Columns: b.Columns}, string(namespace), math.MaxInt64, math.MinInt64})
				places[parts[i].Namespace] = i
			}
			p, s.runs = &parts[i], append(s.runs, run{part: i})
		}
		at := int64(row[0].Number)
		if !row[0].Valid {
			at = now.UnixNano()
		}
		p.Len, p.Earliest, p.Latest = p.Len+1, min(p.Earliest, at), max(p.Latest, at)
		s.runs[len(s.runs)-1].size += len(encoded)
	}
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
