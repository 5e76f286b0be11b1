//go:build linux

package row

import (
	"bytes"
	"math"
	"slices"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// A Shape describes the entries of a polled map.
type Shape struct {
	KeySize int
	// Stride is the distance in bytes between the values of two CPUs, or the size of
	// the value if all CPUs share it.
	Stride int
	// Length is the number of elements of an array, and 0 for a hash map.
	Length int
}

// A Table converts the entries of a polled map to rows. It is not safe for concurrent
// use.
type Table struct {
	decoder *Decoder
	shape   Shape
	buckets *field // the array of a histogram, or nil
	// counts reports that the map has counters, so unchanged entries yield no rows.
	counts bool
	// The entry being converted.
	record, current, previous []byte
}

// NewTable returns a table for d's module, whose columns must fit the shape.
func NewTable(d *Decoder, shape Shape) *Table {
	t := &Table{decoder: d, shape: shape}
	for _, f := range d.visible {
		if f.column.IsHistogram() && !f.column.Key {
			t.buckets = f
		}
		t.counts = t.counts || t.isCounter(f)
	}
	return t
}

func (t *Table) isCounter(f *field) bool {
	return f == t.buckets || f.column.Aggregate == modbundle.Counter
}

// Disposable reports whether an entry can be removed from the map once it has been
// reported, without affecting later sums.
func (t *Table) Disposable() bool {
	return t.counts && !slices.ContainsFunc(t.decoder.visible, func(f *field) bool { return f.column.Aggregate == modbundle.Gauge })
}

// AppendEntry appends the rows for an entry to data and returns their number. current
// and previous have equal lengths and hold the values of all CPUs; previous is zero
// for a new entry.
func (t *Table) AppendEntry(data, key, current, previous []byte) (_ []byte, rows int) {
	// An unchanged entry has no increments, and an unused element of an array is no entry.
	unused := t.shape.Length > 0 && isZero(current)
	if (t.counts || unused) && bytes.Equal(current, previous) {
		return data, 0
	}
	t.current, t.previous = current, previous
	t.record = append(append(t.record[:0], key...), t.selectValue()...)
	if t.buckets == nil {
		return t.appendRow(data, 0, true), 1
	}
	for bucket := range t.buckets.size / t.buckets.width {
		if t.aggregate(t.buckets, bucket) > 0 {
			data = t.appendRow(data, bucket, rows == 0)
			rows++
		}
	}
	// Other counters can advance without a bucket.
	if rows == 0 && slices.ContainsFunc(t.decoder.visible, func(f *field) bool { return t.isCounter(f) && t.aggregate(f, 0) > 0 }) {
		return t.appendRow(data, 0, true), 1
	}
	return data, rows
}

func isZero(b []byte) bool { return len(bytes.TrimLeft(b, "\x00")) == 0 }

// selectValue returns the value of a CPU that changed the entry, or else of a CPU that
// has ever written it.
func (t *Table) selectValue() []byte {
	selected := t.current[:t.shape.Stride]
	for at := 0; at < len(t.current); at += t.shape.Stride {
		value := t.current[at:][:t.shape.Stride]
		if isZero(value) {
			continue
		}
		selected = value
		if !bytes.HasPrefix(t.previous[at:], value) {
			break
		}
	}
	return selected
}

// appendRow reports counters only in the first row of an entry, so that their sums do
// not depend on the number of buckets.
func (t *Table) appendRow(data []byte, bucket int, first bool) []byte {
	d := t.decoder
	data = d.appendTime(data, t.record)
	for _, f := range d.visible {
		value := func(i int) uint64 {
			if !first && t.isCounter(f) {
				return 0
			}
			return t.aggregate(f, i)
		}
		switch {
		case f == t.buckets:
			data = appendBounds(data, f.column, uint64(bucket), f.size/f.width)
			data = rowset.AppendNumber(data, t.aggregate(f, bucket))
		case f.column.IsHistogram():
			n, _ := f.read(t.record)
			data = appendBounds(data, f.column, n, t.shape.Length)
		case f.column.Aggregate == "":
			data = d.appendField(data, f, t.record)
		case f.kind == kindArray:
			data = d.appendArray(data, f, f.size/f.width, value)
		default:
			data = d.appendNumber(data, f, value(0), t.record)
		}
	}
	return data
}

// appendBounds appends the inclusive bounds of a bucket. Programs put all larger
// values in the last one, so it has no upper bound.
func appendBounds(data []byte, c *modbundle.Column, bucket uint64, buckets int) []byte {
	low, high := c.Bucket(bucket)
	data = rowset.AppendNumber(data, low)
	if bucket+1 == uint64(buckets) {
		return rowset.AppendNull(data)
	}
	return rowset.AppendNumber(data, high)
}

// aggregate combines element i of f over all CPUs.
func (t *Table) aggregate(f *field, i int) (result uint64) {
	for at := f.offset - t.shape.KeySize + i*f.width; at < len(t.current); at += t.shape.Stride {
		n := f.load(t.current[at:])
		larger := n > result
		if f.signed {
			larger = int64(n) > int64(result)
		}
		switch {
		case t.isCounter(f):
			result += t.increase(f, f.load(t.previous[at:]), n)
		case f.column.Aggregate == modbundle.Gauge:
			result += n
		case n != 0 && (result == 0 || larger == (f.column.Aggregate == modbundle.Max)):
			result = n
		}
	}
	return result
}

// increase returns the growth of a counter. An unsigned counter that shrinks has
// wrapped if it was in the upper half of its range, and was reset otherwise.
func (t *Table) increase(f *field, before, now uint64) uint64 {
	if limit := uint64(math.MaxUint64) >> f.low; !f.signed && now < before && before <= limit/2 {
		return now
	}
	return f.extend((now - before) << f.low)
}
