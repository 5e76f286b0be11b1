package rowprint

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"trivet/internal/output/render"
	"trivet/internal/rows/histogram"
	"trivet/internal/rows/stackprof"
	"trivet/rowset"
)

// ErrLimit reports that [Options.MaxRows] rows have been accepted.
var ErrLimit = errors.New("row limit reached")

const (
	// histogramInterval is the time between live histograms on a terminal.
	histogramInterval = 5 * time.Second
	// topDelay is the time for which a top list waits for the other blocks of a poll
	// and for other nodes. It is shorter than the usual polling interval.
	topDelay = 900 * time.Millisecond
)

// A Printer prints the rows of one command. It is safe for concurrent use.
type Printer struct {
	options Options
	out     *render.Printer

	mu         sync.Mutex // guards the following fields
	rows       rowWriter
	histograms histogram.Set
	top        topList
	profile    stackprof.Profile
	timer      *time.Timer // pending call to printSummaries
	accepted   uint64
	err        error // first failure
	scratch    []byte
}

// New returns a Printer, which must be closed if it is live. It fails if the options
// conflict.
func New(out *render.Printer, o Options) (*Printer, error) {
	if o.SaveProfile != nil && o.By != nil {
		return nil, render.Usagef("--save cannot be combined with --by")
	}
	return &Printer{options: o, out: out, rows: rowWriter{out: out, live: o.Live}, histograms: histogram.Set{By: o.By}}, nil
}

// Write prints or aggregates a valid block, which it does not retain. A non-empty
// node becomes the first column. Blocks may differ in their columns. Write returns
// [ErrLimit] with the last row that it accepts. After a failure, all calls fail.
func (p *Printer) Write(node string, b rowset.Block) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	limit := p.options.MaxRows
	if limit > 0 {
		b.Len = int(min(uint64(b.Len), limit-p.accepted))
	}
	if p.err == nil && len(b.Columns) > 0 {
		p.accepted += uint64(b.Len)
		p.err = p.dispatch(p.prependNode(node, b))
	}
	if p.err == nil && limit > 0 && p.accepted == limit {
		return ErrLimit
	}
	return p.err
}

func (p *Printer) prependNode(node string, b rowset.Block) rowset.Block {
	if node == "" {
		return b
	}
	b = Prepend(p.scratch, rowset.Column{Name: rowset.ColumnNode, Type: rowset.Text}, node, b)
	p.scratch = b.Data
	return b
}

// Prepend returns a copy of b with text as its first column. The copy's data
// overwrites buf, which may be nil.
func Prepend(buf []byte, c rowset.Column, text string, b rowset.Block) rowset.Block {
	buf = buf[:0]
	for _, encoded := range b.Rows() {
		buf = append(rowset.AppendBytes(buf, text), encoded...)
	}
	b.Columns, b.Data = slices.Concat(rowset.Columns{c}, b.Columns), buf
	return b
}

func (p *Printer) dispatch(b rowset.Block) error {
	o := &p.options
	if err := o.Check(b.Columns); err != nil || b.Len == 0 {
		return err
	}
	switch {
	case o.SaveProfile != nil:
		if err := p.profile.AddRows(b); err != nil {
			return render.Usagef("profile is incomplete: %w", err).WithHint("select a shorter time, a namespace or a workload")
		}
		return nil
	case (o.Histograms || o.By != nil) && histogram.Supports(b.Columns):
		if o.Live && p.out.Width > 0 {
			p.scheduleSummaries(histogramInterval)
		}
		return explainHistogramError(p.histograms.Add(b), b.Columns)
	case o.Live && !p.out.Format.Structured() && rankColumn(b.Columns) >= 0:
		p.scheduleSummaries(topDelay)
		p.top.add(b)
		if p.top.size > maxTopSize {
			// Printing early bounds the memory.
			return p.printTop()
		}
		return nil
	}
	return p.rows.write(b)
}

func (p *Printer) scheduleSummaries(delay time.Duration) {
	if p.timer != nil {
		return
	}
	p.timer = time.AfterFunc(delay, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.printSummaries()
	})
}

// printSummaries prints and resets the histograms and the top list.
func (p *Printer) printSummaries() {
	if p.timer != nil {
		p.timer.Stop()
		p.timer = nil
	}
	if p.err == nil {
		p.err = cmp.Or(p.printHistograms(), p.printTop())
	}
}

// Close completes the output and returns the first failure, including one that
// Write has already returned.
func (p *Printer) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.options.SaveProfile != nil {
		return cmp.Or(p.err, p.options.SaveProfile(&p.profile))
	}
	p.printSummaries()
	if p.err != nil {
		return p.err
	}
	return p.rows.close()
}

func writeOutput(w io.Writer, data []byte) error {
	if len(data) == 0 {
		return nil
	}
	if _, err := w.Write(data); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}
