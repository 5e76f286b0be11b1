//go:build e2e

package chaos

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

func TestTermEndsWhenItsLeaderIsKilled(t *testing.T) {
	const log = `{"time":"2027-01-01T00:00:01Z","msg":"entering leader state"}
{"time":"2027-01-01T00:00:09Z","msg":"entering follower state"}
{"time":"2027-01-01T00:00:10Z","msg":"entering leader state"}
{"time":"2027-01-01T00:00:12Z","msg":"entering follower state"}
{"time":"2027-01-01T00:00:20Z","msg":"entering leader state"}
`
	at := func(second int) time.Time { return time.Date(2027, 1, 1, 0, 0, second, 0, time.UTC) }
	got := parseTerms("s", log, []time.Time{at(3)}, at(30))
	want := []term{{"s", at(1), at(3)}, {"s", at(10), at(12)}, {"s", at(20), at(30)}}
	if diff := cmp.Diff(want, got, cmp.AllowUnexported(term{})); diff != "" {
		t.Errorf("parseTerms() (-want +got):\n%s", diff)
	}
}
