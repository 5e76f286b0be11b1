package row

import (
	"net/netip"
	"testing"
	"time"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
)

func TestConditions(t *testing.T) {
	t.Parallel()
	l := NewLayout(&modbundle.Manifest{Columns: []modbundle.Column{
		{Name: "pid", Type: "u32"},
		{Name: "code", Type: "i32"},
		{Name: "load", Type: "f64"},
		{Name: "ok", Type: "bool"},
		{Name: "when", Type: "time"},
		{Name: "took", Type: "duration"},
		{Name: "from", Type: "ip"},
		{Name: "command", Type: "text[16]"},
		{Name: "raw", Type: "bytes[2]"},
	}})
	values := []any{
		uint64(12), int64(-1), 0.5, true, time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), 3 * time.Millisecond,
		netip.MustParseAddr("10.0.0.7"), "curl=wget",
		[]byte{0xab, 1},
	}
	for text, want := range map[string]bool{
		"pid=12": true, "pid = 0xc": true, "pid!=12": false, "pid<12": false, "pid>11": true, "pid~^1": true,
		"code=-1": true, "code<0": true, "load>0.4": true, "ok=true": true, "ok!=true": false, "ok=false": false,
		"when>2026-01-02T03:04:04Z": true, "took<3ms": false, "took>2.9ms": true, "from=10.0.0.7": true, "from~^10[.]": true,
		"command=curl=wget": true, "command~^wget": false, "command!=curl": true, "raw=ab01": true,
	} {
		c, err := ParseCondition(text)
		if err != nil {
			t.Fatal(err)
		}
		matches, err := l.Filter([]Condition{c})
		if err != nil {
			t.Fatal(err)
		}
		if got := matches(values); got != want {
			t.Errorf("filter %q matched = %t, want the opposite", text, got)
		}
	}
	all := func(texts ...string) (func([]any) bool, error) {
		var cs []Condition
		for _, text := range texts {
			c, err := ParseCondition(text)
			if err != nil {
				return nil, err
			}
			cs = append(cs, c)
		}
		return l.Filter(cs)
	}
	if matches, err := all("pid=12", "code=0"); err != nil || matches(values) {
		t.Errorf("row matched with only one of two conditions true (error: %v)", err)
	}
	if matches, err := all(); err != nil || !matches(values) {
		t.Errorf("row did not match an empty filter (error: %v)", err)
	}
	for _, text := range []string{"", "pid", "=12", "pid!12", "pid=twelve", "pid=-1", "none=1", "command~(", "took>3", "ok<x"} {
		if _, err := all(text); errs.Reason(err) != ReasonCondition {
			t.Errorf("%q: %v", text, err)
		}
	}
}
