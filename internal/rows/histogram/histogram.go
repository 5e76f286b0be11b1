package histogram

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"trivet/rowset"
)

const (
	// maxSize limits the estimated memory of a Set, in bytes.
	maxSize = 256 << 20
	// Estimated sizes of a histogram without its key and of a bucket.
	histogramSize, bucketSize = 512, 96
)

// Errors of [Set.Add].
var (
	ErrNoBuckets = errors.New("rows have no histogram buckets")
	ErrTooLarge  = errors.New("too many distinct histograms")
)

// A Range is the extent of a bucket.
type Range struct {
	// Low and High are inclusive.
	Low, High uint64
	// Unbounded reports that the bucket has no upper bound. High is then 0.
	Unbounded bool
}

// A Bucket counts the values in a range.
type Bucket struct {
	Range
	Count uint64
}

// A Histogram is the distribution of the values that share a key.
type Histogram struct {
	// Key holds one value for each of KeyColumns.
	KeyColumns rowset.Columns
	Key        []rowset.Value
	// Bound gives the type and unit of the bucket bounds.
	Bound rowset.Column
	// Total is the sum of all counts.
	Total uint64

	id     string
	counts map[Range]uint64
}

// Buckets returns the non-empty buckets in ascending order.
func (h *Histogram) Buckets() []Bucket {
	out := make([]Bucket, 0, len(h.counts))
	for r, n := range h.counts {
		out = append(out, Bucket{r, n})
	}
	slices.SortFunc(out, func(a, b Bucket) int { return cmp.Or(cmp.Compare(a.Low, b.Low), cmp.Compare(a.High, b.High)) })
	return out
}

// Supports reports whether rows with these columns are histogram buckets.
func Supports(columns rowset.Columns) bool {
	return min(columns.IndexRole(rowset.RoleLow), columns.IndexRole(rowset.RoleHigh), columns.IndexRole(rowset.RoleCount)) >= 0
}

// A Set holds one histogram per key. The zero value is empty and ready to use. It is
// not safe for concurrent use.
type Set struct {
	// By names the key columns. If it is nil, the key is the module's own, with the
	// namespace, pod and container in place of a cgroup ID. If it is empty, all rows
	// form one histogram.
	By []string

	byID map[string]*Histogram
	size int
}

// Add merges the rows of a valid block, which it does not retain. Rows whose key
// columns or units differ, as between versions of a module, are kept apart.
func (s *Set) Add(b rowset.Block) error {
	if !Supports(b.Columns) {
		return ErrNoBuckets
	}
	positions, keyColumns, err := s.selectKey(b.Columns)
	if err != nil {
		return err
	}
	low, high, count := b.Columns.IndexRole(rowset.RoleLow), b.Columns.IndexRole(rowset.RoleHigh), b.Columns.IndexRole(rowset.RoleCount)
	id := fmt.Appendf(nil, "%#v%#v", keyColumns, b.Columns[low])
	prefix := len(id)
	for row := range b.Rows() {
		if row[count].Number == 0 {
			continue
		}
		if s.size > maxSize {
			return ErrTooLarge
		}
		id = id[:prefix]
		for _, i := range positions {
			id = rowset.AppendValue(id, b.Columns[i].Type, row[i])
		}
		h := s.byID[string(id)]
		if h == nil {
			h = s.insert(string(id), keyColumns, b.Columns[low])
			rowset.DecodeRow(bytes.Clone(id[prefix:]), h.Key)
		}
		r := Range{row[low].Number, row[high].Number, !row[high].Valid}
		if h.counts[r] == 0 {
			s.size += bucketSize
		}
		h.counts[r] += row[count].Number
		h.Total += row[count].Number
	}
	return nil
}

func (s *Set) insert(id string, key rowset.Columns, bound rowset.Column) *Histogram {
	if s.byID == nil {
		s.byID = make(map[string]*Histogram)
	}
	h := &Histogram{KeyColumns: key, Key: make([]rowset.Value, len(key)), Bound: bound, id: id, counts: make(map[Range]uint64)}
	s.byID[id] = h
	s.size += histogramSize + 2*len(id)
	return h
}

func (s *Set) selectKey(columns rowset.Columns) (positions []int, key rowset.Columns, err error) {
	names := s.By
	if names == nil {
		names = defaultKey(columns)
	} else if columns.Index(rowset.ColumnTable) >= 0 && !slices.Contains(names, rowset.ColumnTable) {
		names = append([]string{rowset.ColumnTable}, names...) // tables measure different things
	}
	for _, name := range names {
		i := columns.Index(name)
		if i < 0 {
			return nil, nil, fmt.Errorf("rows have no column %q", name)
		}
		positions, key = append(positions, i), append(key, columns[i])
	}
	return positions, key, nil
}

func defaultKey(columns rowset.Columns) (names []string) {
	for _, c := range columns {
		switch {
		case c.Role == rowset.RoleKey, c.Role == rowset.RolePID, c.Type == rowset.Stack,
			c.Role == rowset.RoleCgroup && columns.Index(rowset.ColumnPod) < 0,
			c.Name == rowset.ColumnTable, c.Name == rowset.ColumnNamespace, c.Name == rowset.ColumnPod, c.Name == rowset.ColumnContainer:
			names = append(names, c.Name)
		}
	}
	return names
}

// Histograms returns the histograms by descending total. Later calls to Add modify
// them.
func (s *Set) Histograms() []*Histogram {
	return slices.SortedFunc(maps.Values(s.byID), func(a, b *Histogram) int {
		return cmp.Or(cmp.Compare(b.Total, a.Total), cmp.Compare(a.id, b.id))
	})
}
