package stackprof

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/rowset"
)

// Hertz is the sampling rate of CPU profiles. It is not 100, which would be in step with timers.
const Hertz = 99

const (
	// maxSize limits the estimated memory of a Profile, in bytes.
	maxSize = 1 << 30
	// sampleSize estimates the memory of a sample without its stacks.
	sampleSize = 512
)

// Errors of [Profile.Add] and [Profile.AddRows].
var (
	ErrNoStacks = errors.New("rows have no stack column")
	ErrTooLarge = errors.New("too many distinct stacks")
)

// A Site is a call stack and the process in which it was seen. Any field may be
// empty.
type Site struct {
	// User and Kernel list frames separated by semicolons, outermost first.
	User, Kernel string
	// Caller is the frame of User on whose behalf the innermost frame ran.
	Caller string

	Node, Namespace, Pod, Container, Workload, Command string
}

// A Sample is the total cost of a site.
type Sample struct {
	Site
	Count int64
	// Time is 0 for events that have no duration.
	Time time.Duration
}

// A Profile sums samples by site. The zero value is empty and ready to use. It is
// not safe for concurrent use.
type Profile struct {
	// Comments are included in the pprof form.
	Comments []string

	samples []Sample
	index   map[Site]int // into samples
	size    int
	// period is the latest CPU sampling period, or 0.
	period time.Duration
	// first and last are the extreme row times, in Unix nanoseconds.
	first, last int64
}

// New returns an empty profile of samples that each stand for one period of CPU time.
func New(period time.Duration, start time.Time, duration time.Duration) *Profile {
	return &Profile{period: period, first: start.UnixNano(), last: start.Add(duration - period).UnixNano()}
}

// Supports reports whether rows with these columns have stacks.
func Supports(columns rowset.Columns) bool {
	return slices.ContainsFunc(columns, func(c rowset.Column) bool { return c.Type == rowset.Stack })
}

// Samples returns one sample per site. The caller must not modify the result.
func (p *Profile) Samples() []Sample { return p.samples }

// Add adds the cost of s to its site.
func (p *Profile) Add(s Sample) error {
	if i, ok := p.index[s.Site]; ok {
		p.samples[i].Count += s.Count
		p.samples[i].Time += s.Time
		return nil
	}
	p.size += sampleSize + len(s.User) + len(s.Kernel)
	if p.size > maxSize {
		return ErrTooLarge
	}
	if p.index == nil {
		p.index = make(map[Site]int)
	}
	p.index[s.Site] = len(p.samples)
	p.samples = append(p.samples, s)
	return nil
}

// AddRows adds the rows of a valid block, which it does not retain. A row counts
// once unless it has a count column. If the unit of a stack column is a sampling
// rate, such as "99Hz", each count stands for one period of CPU time.
func (p *Profile) AddRows(b rowset.Block) error {
	cs := b.Columns
	if !Supports(cs) {
		return ErrNoStacks
	}
	user := slices.IndexFunc(cs, func(c rowset.Column) bool { return c.Type == rowset.Stack && c.Role != rowset.RoleKernelStack })
	kernel, count, at := cs.IndexRole(rowset.RoleKernelStack), cs.IndexRole(rowset.RoleCount), cs.Index(rowset.ColumnTime)
	node, namespace, pod := cs.Index(rowset.ColumnNode), cs.Index(rowset.ColumnNamespace), cs.Index(rowset.ColumnPod)
	container, workload := cs.Index(rowset.ColumnContainer), cs.Index(rowset.ColumnWorkload)
	command := max(cs.Index("command"), cs.Index("comm"))
	period := parsePeriod(cs[max(user, kernel)].Unit)
	p.period = cmp.Or(period, p.period)
	for row := range b.Rows() {
		s := Sample{Count: 1, Time: period, Site: Site{
			User: textAt(row, user), Kernel: textAt(row, kernel), Command: textAt(row, command),
			Node: textAt(row, node), Namespace: textAt(row, namespace), Pod: textAt(row, pod),
			Container: textAt(row, container), Workload: textAt(row, workload),
		}}
		if count >= 0 && cs[count].Type == rowset.Duration {
			s.Time = time.Duration(row[count].Number)
		} else if count >= 0 {
			s.Count, s.Time = int64(row[count].Number), time.Duration(row[count].Number)*period
		}
		if at >= 0 && row[at].Valid {
			t := int64(row[at].Number)
			p.first, p.last = min(cmp.Or(p.first, t), t), max(p.last, t)
		}
		if err := p.Add(s); err != nil {
			return err
		}
	}
	return nil
}

func textAt(row []rowset.Value, i int) string {
	if i < 0 {
		return ""
	}
	return string(row[i].Bytes)
}

// parsePeriod returns the period of a rate such as "99Hz", or 0 for other units.
func parsePeriod(unit string) time.Duration {
	number, ok := strings.CutSuffix(unit, "Hz")
	hertz, err := strconv.Atoi(number)
	if !ok || err != nil || hertz <= 0 {
		return 0
	}
	return time.Second / time.Duration(hertz)
}
