package rowprint

import (
	"trivet/internal/output/render"
	"trivet/internal/rows/histogram"
	"trivet/internal/rows/stackprof"
	"trivet/rowset"
)

// Options configure a [Printer]. The zero value prints a finite result as it is.
type Options struct {
	// Live prints rows as they arrive. In the table formats it also sorts the rows of
	// polled maps, and on a terminal it draws histograms at intervals.
	Live bool
	// MaxRows is the number of rows to accept, or 0 for all.
	MaxRows uint64
	// Histograms merges rows that are buckets.
	Histograms bool
	// By is [histogram.Set.By]. If it is not nil, the rows must be buckets.
	By []string
	// SaveProfile, if set, receives the rows' stacks at the end, instead of the rows being printed.
	SaveProfile func(*stackprof.Profile) error
}

// Check returns an error if the options do not apply to rows with these columns.
// [Printer.Write] makes the same check.
func (o *Options) Check(columns rowset.Columns) error {
	switch {
	case o.SaveProfile != nil && !stackprof.Supports(columns):
		return render.Usagef("a profile requires stack traces, but the rows have no stack column").
			WithHint("for a CPU profile, use 'trivet profile'")
	case o.By != nil && !histogram.Supports(columns):
		return render.Usagef("the rows are not histogram buckets").WithHint("to aggregate other rows, use 'trivet sql'")
	}
	return nil
}
