package diagnosis

import (
	"strings"
	"testing"
	"time"

	"trivet/rowset/requestcount"
)

var testEnd = time.Date(2026, 1, 2, 14, 0, 0, 0, time.UTC)

// newCalls returns a series with one served call of gRPC at each interval of a period before testEnd.
func newCalls(outcome, status string, from, to, interval time.Duration) *Series {
	key := requestcount.Key{Workload: "stock", Pod: "stock-0", Served: true, Protocol: "grpc", Outcome: outcome, Status: status}
	s := &Series{Series: &requestcount.Series{Key: key}, Route: Route{Workload: Endpoint{Workload: "stock"}, Protocol: "grpc", Name: "/a.B/C"}}
	for age := from; age > to; age -= interval {
		cell := new(requestcount.Cell)
		cell.Add(testEnd.Add(-age), time.Millisecond, 0, 1)
		s.Cells = append(s.Cells, cell)
	}
	return s
}

func runOn(series ...*Series) ([]Cause, []Observation) {
	start := testEnd.Add(-5 * time.Minute)
	return Run(Input{First: start, Start: start, Complete: testEnd, End: testEnd, Series: series})
}

func TestUnknownOutcomesAreNoBaseline(t *testing.T) {
	for _, stored := range []string{"unknown", "ok"} { // earlier releases have stored the second
		causes, _ := runOn(
			newCalls(stored, "", 5*time.Minute, time.Minute, time.Second),
			newCalls("ok", "OK", time.Minute, 0, time.Second), newCalls("error", "INTERNAL", time.Minute, 0, 2*time.Second),
		)
		if len(causes) != 1 || !causes[0].Older || strings.Contains(strings.Join(causes[0].Evidence, "\n"), "before") {
			t.Errorf("%s: got %+v, want one fault that may be older, and no comparison", stored, causes)
		}
	}
}

func TestUnknownOutcomesShowNoRepair(t *testing.T) {
	causes, _ := runOn(
		newCalls("ok", "OK", 5*time.Minute, time.Minute, time.Second), newCalls("error", "INTERNAL", 2*time.Minute, time.Minute, time.Second),
		newCalls("unknown", "", time.Minute, 0, time.Second),
	)
	if len(causes) != 1 || !causes[0].Ended.IsZero() {
		t.Errorf("got %+v, want a fault that has not ended", causes)
	}
}

// On an older connection, only a failure with a new message can be read.
func TestRareFailuresAmongUnknownOutcomes(t *testing.T) {
	causes, seen := runOn(
		newCalls("unknown", "", 5*time.Minute, 0, 50*time.Millisecond), newCalls("error", "INTERNAL", 5*time.Minute, 0, time.Minute),
	)
	if len(causes) != 0 || len(seen) != 1 || !strings.Contains(seen[0].Summary, "is not known") {
		t.Errorf("got %+v and %+v, want only an observation that counts the unknown outcomes", causes, seen)
	}
}
