package modinfer

import (
	"cmp"
	"slices"

	"trivet/internal/module/bpfflow"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/internal/slicesx"
)

// checkHistograms compares the leaves that look like histograms with the programs. Each gets
// the scale that the programs implement, is marked as a guess, or is no histogram after all.
func (r *resolver) checkHistograms(leaves []leaf) {
	for i := range leaves {
		switch l := &leaves[i]; {
		case !l.IsHistogram():
		case isWeighted(*l, leaves):
			l.dropScale()
		case !r.measureScale(l):
			l.Unit = modbundle.GuessedUnit
		}
	}
}

// isWeighted reports whether the programs add anything but 1 to the buckets of l.
func isWeighted(l leaf, leaves []leaf) bool {
	if !l.Key {
		return l.cell.ByOther
	}
	counters := slicesx.Filter(leaves, func(l leaf) bool { return !l.Key && l.cell.Incremented })
	return len(counters) > 0 && !slices.ContainsFunc(counters, func(l leaf) bool { return !l.cell.ByOther })
}

// dropScale makes a histogram plain numbers.
func (l *leaf) dropScale() {
	l.Histogram, l.Step, l.Unit = modbundle.NoScale, 0, ""
	if !l.Key {
		l.Aggregate = modbundle.Counter
	}
}

// measureScale finds the buckets in which the programs count some durations, and gives l the
// scale and unit that explain them all. It reports whether there are any.
func (r *resolver) measureScale(l *leaf) bool {
	index := l.cell.Index
	if l.Key {
		index = l.cell.Provenance
	}
	if index.Origin&bpfflow.Elapsed == 0 {
		return false
	}
	divisor := max(index.Divisor, 1)
	c := l.Column
	c.Unit, c.Step = timeUnits[divisor], 0
	if c.Unit == "" {
		c.Unit, c.Step = "ns", divisor
	}
	_, length, _ := l.Type.Array()
	scales := []modbundle.Scale{modbundle.Log2, modbundle.BitLength, modbundle.Exp2, modbundle.Exp2Zero, modbundle.Linear}
	for _, n := range []uint64{1, 2, 3, 4, 5, 9, 17} { // no two scales agree on these
		bucket, ok := r.findBucket(l, n*divisor+divisor/2)
		scales = slices.DeleteFunc(scales, func(scale modbundle.Scale) bool {
			c.Histogram = scale
			low, high := c.Bucket(uint64(bucket))
			value, isLast := n*max(c.Step, 1), bucket == length-1
			return !ok || value < low || (value > high && !isLast)
		})
		if len(scales) == 0 {
			return false
		}
	}
	l.Histogram, l.Unit, l.Step = scales[0], c.Unit, c.Step
	return true
}

// findBucket returns the only bucket of l in which the programs count a duration.
func (r *resolver) findBucket(l *leaf, nanoseconds uint64) (bucket int, ok bool) {
	facts, err := bpfflow.Replay(r.spec, append(r.programNames(), bpfobject.TailCallees(r.spec)...), nanoseconds)
	if err != nil || facts.Find(l.region) == nil {
		return 0, false
	}
	var buckets []int
	_, width, _ := l.Type.Layout()
	for at, cell := range facts.Find(l.region).Cells {
		at -= l.position
		switch {
		case l.Key && at == 0:
			// The bucket is the map's key, so the numbers written to the key are the buckets.
			buckets = cell.Numbers
		case !l.Key && at >= 0 && at < l.Size() && cell.Incremented:
			// The buckets are an array in the value, so the position of the increment gives the bucket.
			buckets = append(buckets, at/width)
		}
	}
	return cmp.Or(buckets...), len(buckets) == 1
}

// reportHistograms records the uncertain guesses about the buckets of the selected columns.
func (r *resolver) reportHistograms(leaves []leaf) {
	for _, c := range r.m.Columns {
		i := slices.IndexFunc(leaves, func(l leaf) bool { return l.Key == c.Key && l.Field == cmp.Or(c.Field, c.Name) })
		switch weighted := i >= 0 && isWeighted(leaves[i], leaves); {
		case c.IsHistogram() && weighted:
			r.addCaveat("the programs add numbers other than 1 to the buckets of %s in %s, so its counts are not numbers of events",
				c.Name, r.m.Source())
		case c.Histogram == modbundle.NoScale && weighted:
			r.addCaveat("%s in %s is not shown as a histogram, because the programs add numbers other than 1 to its buckets; "+
				"declare it in a manifest", c.Name, r.m.Source())
		case c.Unit == modbundle.GuessedUnit:
			r.addCaveat("the bounds of %s in %s are a guess (%s, step %d); set its histogram, step and unit in a manifest",
				c.Name, r.m.Source(), c.Histogram, max(c.Step, 1))
		}
	}
}
