package modbundle

import "slices"

// Scale gives the bounds of histogram buckets, in multiples of [Column.Step].
type Scale string

// Histogram scales.
const (
	Log2      Scale = "log2"      // bucket n holds 2^n to 2^(n+1)-1; bucket 0 also holds 0
	BitLength Scale = "bitLength" // bucket n holds 2^(n-1) to 2^n-1; bucket 0 holds 0
	Linear    Scale = "linear"    // bucket n holds n
	Exp2      Scale = "exp2"      // bucket n holds more than 2^(n-1), up to 2^n; bucket 0 holds 0 and 1
	Exp2Zero  Scale = "exp2zero"  // bucket 0 holds 0, and the other buckets follow as in Exp2
	NoScale   Scale = "none"      // overrides an inferred histogram
)

// GuessedUnit is the unit of a histogram whose scale could not be checked against the program.
// It is stored and shown with the bounds.
const GuessedUnit = "guessed"

// IsHistogram reports whether c yields bucket bounds.
func (c Column) IsHistogram() bool {
	return slices.Contains([]Scale{Log2, BitLength, Linear, Exp2, Exp2Zero}, c.Histogram)
}

// Bucket returns the inclusive bounds of bucket n of a histogram, in its unit.
func (c Column) Bucket(n uint64) (low, high uint64) {
	step, power := max(c.Step, 1), uint64(1)<<min(n, 63)
	// Programs round down for most scales, and up for Exp2 and Exp2Zero.
	switch c.Histogram {
	case Log2:
		return (power &^ 1) * step, 2*power*step - 1
	case BitLength:
		return power / 2 * step, 1<<min(n, 64)*step - 1
	case Exp2:
		if n == 0 {
			return 0, step
		}
		return power/2*step + 1, power * step
	case Exp2Zero:
		if n == 0 {
			return 0, 0
		}
		return power/4*step + 1, power / 2 * step
	}
	return n * step, (n+1)*step - 1 // Linear
}

func (c Column) validateHistogram() (p problems) {
	if !c.IsHistogram() {
		p.require(c.Histogram == "" || c.Histogram == NoScale,
			"histogram %q: want log2, bitLength, linear, exp2, exp2zero or none", c.Histogram)
		p.require(c.Step == 0, "step requires a histogram")
		return p
	}
	elem, _, _ := c.Type.Array()
	isBucketNumber := c.Key && c.Type.IsInteger()
	isBucketArray := !c.Key && Type(elem).IsInteger()
	p.require(isBucketNumber || isBucketArray, "histogram requires an integer array in the value or an integer in the key")
	return p
}
