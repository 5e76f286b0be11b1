package requests

import (
	"strings"
	"testing"
	"time"

	"trivet/client"
)

func TestExplainNoMatch(t *testing.T) {
	for _, c := range []struct {
		catch client.Catch
		want  string
	}{
		{client.Catch{SlowerThan: time.Second}, "only 4s after it began, so try --for 40s; 'trivet top risk'"},
		{client.Catch{SlowerThan: time.Minute}, "only 1m3s after it began, so try --for 2m6s"},
		{client.Catch{SlowerThan: time.Second, Statuses: []string{"5xx"}}, "without --status"},
		{client.Catch{}, "use --slower-than 1s"},
	} {
		if got := explainNoMatch(c.catch, 20*time.Second, "risk"); !strings.Contains(got, c.want) {
			t.Errorf("the hint for %+v is %q, want %q in it", c.catch, got, c.want)
		}
	}
}
