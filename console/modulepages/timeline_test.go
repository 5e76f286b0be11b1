package modulepages

import (
	"testing"
	"time"

	"trivet/rowset"
	"trivet/test/kit/rowtest"
)

func TestTimeline(t *testing.T) {
	columns := rowtest.ParseColumns("time:time group:uint n:uint")
	columns[2].Role = rowset.RoleCount
	end := time.Unix(10_000, 0)
	line := newTimeline(end.Add(-15*time.Minute-time.Millisecond), end, "group")
	for group := range 8 {
		for _, age := range []time.Duration{time.Hour, time.Second, -time.Second} {
			if err := line.add(rowtest.NewBlock(columns, end.Add(-age), group, 10*(group+1))); err != nil {
				t.Fatal(err)
			}
		}
	}
	chart, total := line.draw()
	const want = "Events per second. 7: between 0 per second and 8 per second, most recently 8 per second. "
	rest := chart.Series[len(chart.Series)-1]
	if got := chart.Summary(); got[:len(want)] != want || total != 360 || *rest.Values[timelinePoints-1] != 6 {
		t.Errorf("%d events: %s", total, got)
	}
}
