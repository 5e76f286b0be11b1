package rowprint

import (
	"time"

	"github.com/spf13/pflag"

	"trivet/internal/render"
	"trivet/internal/rows/histogram"
	"trivet/internal/rows/stackprof"
	"trivet/rowset"
)

// Options configure a [Printer]. The zero value prints a finite result as it is.
type Options struct {
	// Live prints rows as they arrive. In the table formats it also draws
	// histograms and sorts the rows of polled maps, unless Raw is set.
	Live, Raw bool
	// MaxRows is the number of rows to accept, or 0 for all.
	MaxRows uint64

	// Histogram requires the rows to be buckets and merges them in every format.
	Histogram bool
	// By is [histogram.Set.By].
	By []string
	// Every is the time between live histograms. If it is 0, they are drawn every
	// five seconds on a terminal and otherwise only at the end.
	Every time.Duration
	// Top limits each top list or set of histograms. 0 means no limit.
	Top uint

	// Pprof and Folded name files that receive a profile instead of the rows being
	// printed. "-" is standard output.
	Pprof, Folded string
}

// AddLiveFlags sets o.Live and registers the flags of commands that stream rows.
func (o *Options) AddLiveFlags(f *pflag.FlagSet) {
	o.Live = true
	f.Uint64Var(&o.MaxRows, "max-rows", 0, "Stop after `n` rows")
	f.BoolVar(&o.Raw, "raw", false, "Print rows instead of histograms and top lists")
	f.DurationVar(&o.Every, "every", 0, "Draw histograms at this interval (default 5s on a terminal, otherwise once at the end)")
	o.AddHistogramFlags(f)
	o.AddProfileFlags(f)
}

// AddHistogramFlags registers --by and --top.
func (o *Options) AddHistogramFlags(f *pflag.FlagSet) {
	f.StringSliceVar(&o.By, "by", nil, "Draw a histogram for each value of these `columns`; '' merges all (default: the module's key)")
	f.UintVar(&o.Top, "top", 0, "Show only the `n` largest histograms or map entries")
}

// AddProfileFlags registers --pprof and --folded.
func (o *Options) AddProfileFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Pprof, "pprof", "", "Write a pprof profile to this `file` (- for standard output)")
	f.StringVar(&o.Folded, "folded", "", "Write folded stacks to this `file` (- for standard output)")
}

// WantsProfile reports whether Pprof or Folded is set.
func (o *Options) WantsProfile() bool { return o.Pprof != "" || o.Folded != "" }

func (o *Options) wantsHistogram() bool { return o.Histogram || o.By != nil || o.Every > 0 }

func (o *Options) validate() error {
	summary := o.wantsHistogram() || o.Top > 0
	switch {
	case o.Every < 0:
		return render.Usagef("--every must not be negative")
	case o.WantsProfile() && (summary || o.Raw):
		return render.Usagef("--pprof and --folded cannot be combined with --raw, --by, --every or --top")
	case o.Raw && summary:
		return render.Usagef("--raw cannot be combined with --by, --every or --top")
	}
	return nil
}

// Check returns an error if the options do not apply to rows with these columns.
// [Printer.Write] makes the same check.
func (o *Options) Check(columns rowset.Columns) error {
	switch {
	case o.WantsProfile() && !stackprof.Supports(columns):
		return render.Usagef("a profile requires stack traces, but the rows have no stack column").WithHint("for a CPU profile, use 'trivet profile'")
	case o.wantsHistogram() && !histogram.Supports(columns):
		return render.Usagef("the rows are not histogram buckets").WithHint("to aggregate other rows, use 'trivet module query'")
	case o.Top > 0 && !histogram.Supports(columns) && rankColumn(columns) < 0:
		return render.Usagef("--top requires a module that counts in a map").WithHint("use --max-rows to limit events")
	}
	return nil
}
