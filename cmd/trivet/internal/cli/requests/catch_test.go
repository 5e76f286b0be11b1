package requests

import (
	"strings"
	"testing"
	"time"

	"trivet/client"
	"trivet/local/requests/inspector"
)

func TestSuggestFlags(t *testing.T) {
	one, two := &inspector.HARFile{Count: 1}, &inspector.HARFile{Count: 2}
	for _, c := range []struct {
		saver saver
		catch client.Catch
		want  string
	}{
		{saver{file: two}, client.Catch{}, " --diff"},
		{saver{file: one, failed: true, writes: true}, client.Catch{}, " --expect 2xx"},
		{saver{file: two, failed: true, writes: true}, client.Catch{}, " --expect 2xx --writes"},
		{saver{file: two, writes: true}, client.Catch{ResponseText: "errors"}, " --writes"},
		{saver{file: one}, client.Catch{SlowerThan: time.Second}, ""},
	} {
		if got := c.saver.suggestFlags(c.catch); got != c.want {
			t.Errorf("the flags for %+v are %q, want %q", c.catch, got, c.want)
		}
	}
}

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
