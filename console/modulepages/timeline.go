package modulepages

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/client/rows"
	"trivet/console"
	"trivet/internal/render"
	"trivet/rowset"
)

const (
	// timelinePoints is the largest number of points in a line.
	timelinePoints = 90
	// maxGroups limits the values of a column that are counted separately.
	maxGroups = 10_000
)

// lineColors has a color for each of the largest groups.
var lineColors = []string{"accent", "warn", "info", "bad", "violet"}

// A timelineView is the data of timeline.html.
type timelineView struct {
	Outcome
	Chart console.Chart
	Total uint64
}

// A timeline counts rows by time and by the value of one column.
type timeline struct {
	start  time.Time
	step   time.Duration
	points int
	by     string // empty for one group
	groups map[string]*timelineGroup
}

type timelineGroup struct {
	total  uint64
	counts [timelinePoints]uint64
}

// newTimeline divides a period into equal steps of whole seconds that end with it.
func newTimeline(since, until time.Time, by string) *timeline {
	step := (until.Sub(since) / timelinePoints).Truncate(time.Second)
	if step*timelinePoints < until.Sub(since).Truncate(time.Second) || step <= 0 {
		step = max(step, 0) + time.Second
	}
	points := min(max(0, int(until.Sub(since)/step)), timelinePoints)
	return &timeline{until.Add(-time.Duration(points) * step), step, points, by, make(map[string]*timelineGroup)}
}

func loadTimeline(r *console.Request) (any, error) {
	v := new(timelineView)
	scope, err := parseScope(r, defaultSince)
	if err != nil {
		v.Err = err
		return v, nil
	}
	t := newTimeline(scope.Since, cmp.Or(scope.Until, time.Now()), strings.TrimSpace(r.Param("by")))
	v.Err = v.scan(r, r.PathValue("name"), "chart", t.add)
	if v.Err == nil {
		v.Chart, v.Total = t.draw()
	}
	return v, nil
}

// add counts each row once, or as often as its count column says.
func (t *timeline) add(b rows.Block) error {
	at, count, by := b.Columns.Index(rowset.ColumnTime), b.Columns.IndexRole(rowset.RoleCount), b.Columns.Index(t.by)
	if t.by != "" && by < 0 {
		return render.Usagef("the rows have no column %q", t.by).WithHint("group by one of: %s", strings.Join(b.Columns.Names(), ", "))
	}
	for row := range b.Rows() {
		offset := time.Unix(0, int64(row[at].Number)).Sub(t.start)
		if offset < 0 || offset >= time.Duration(t.points)*t.step {
			continue
		}
		name, n := "all", uint64(1)
		if by >= 0 {
			name = newCell(b.Columns[by].Type, row[by]).Text
		}
		if count >= 0 {
			n = row[count].Number
		}
		if t.groups[name] == nil {
			if len(t.groups) == maxGroups {
				return render.Usagef("column %s has more than %d values", t.by, maxGroups).WithHint("group by another column, or add a filter")
			}
			t.groups[name] = new(timelineGroup)
		}
		t.groups[name].total += n
		t.groups[name].counts[offset/t.step] += n
	}
	return nil
}

// draw returns a line for each of the largest groups and one for all other groups.
func (t *timeline) draw() (chart console.Chart, total uint64) {
	chart = console.Chart{ID: "timeline", Title: "Events per second", Unit: console.PerSecond}
	for i := range t.points {
		chart.Times = append(chart.Times, t.start.Add(time.Duration(i)*t.step).Unix())
	}
	addLine := func(name, color string, g *timelineGroup) {
		values := render.Map(g.counts[:t.points], func(n uint64) *float64 { return new(float64(n) / t.step.Seconds()) })
		chart.Series = append(chart.Series, console.Series{Name: name, Color: color, Values: values})
		total += g.total
	}
	names := slices.SortedFunc(maps.Keys(t.groups), func(a, b string) int {
		return cmp.Or(cmp.Compare(t.groups[b].total, t.groups[a].total), cmp.Compare(a, b))
	})
	var rest timelineGroup
	for i, name := range names {
		if i < len(lineColors) {
			addLine(name, lineColors[i], t.groups[name])
			continue
		}
		rest.total += t.groups[name].total
		for j, n := range t.groups[name].counts {
			rest.counts[j] += n
		}
	}
	if len(names) > len(lineColors) {
		addLine("all others", "muted", &rest)
	}
	return chart, total
}
