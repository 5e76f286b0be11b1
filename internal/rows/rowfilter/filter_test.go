package rowfilter_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"trivet/internal/errs"
	"trivet/internal/rows/rowfilter"
	"trivet/rowset"
	"trivet/test/kit/blocktest"
	_ "trivet/test/kit/strict"
)

func TestConditions(t *testing.T) {
	columns := blocktest.ParseColumns("pid:uint code:int load:float ok:bool time:time took:duration from:ip command:text raw:bytes pod:text")
	block := blocktest.NewBlock(columns, 12, -1, 0.5, 1, time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), 3_000_000,
		netip.MustParseAddr("10.0.0.7"), "curl=wget", []byte{0xab, 1}, nil)
	apply := func(texts string) (rowset.Block, error) {
		var conditions []rowfilter.Condition
		for text := range strings.SplitSeq(texts, ",") {
			c, err := rowfilter.Parse(text)
			if err != nil {
				return rowset.Block{}, err
			}
			conditions = append(conditions, c)
		}
		f := rowfilter.New(conditions, nil)
		if err := f.Check(columns); err != nil {
			return rowset.Block{}, err
		}
		return f.Apply(block)
	}
	for text, want := range map[string]int{
		"pid=12": 1, "pid = 0xc": 1, "pid!=12": 0, "pid<12": 0, "pid<=12": 1, "pid>11": 1, "pid>=13": 0, "pid~^1": 1, "pid<0xffffffffffffffff": 1,
		"code=-1": 1, "code<0": 1, "load>0.4": 1, "ok=true": 1, "ok!=true": 0, "ok=false": 0,
		"time>2026-01-02T03:04:04Z": 1, "time<9999-01-01T00:00:00Z": 1, "took<3ms": 0, "took<1d": 1, "took>2.9ms": 1, "from=10.0.0.7": 1, "from~^10[.]": 1,
		"command=curl=wget": 1, "command~^wget": 0, "command!=curl": 1, "raw=ab01": 1, "pod=": 0, "pod!=a": 0, "pid=12,code=0": 0,
		"command~" + strings.Repeat("checkout-7d9f8b6c5-x2k4q|", 150) + "curl": 1,
	} {
		if got, err := apply(text); err != nil || got.Len != want || got.Validate() != nil {
			t.Errorf("%s selects %d rows, %v; want %d", text, got.Len, err, want)
		}
	}
	for _, text := range []string{
		"", "pid", "=12", "pid!12", "pid=twelve", "pid=-1", "none=1", "command~(", "command~" + strings.Repeat("a", 4097), "took>3", "ok<x",
	} {
		if _, err := apply(text); errs.Reason(err) != "INVALID_ARGUMENT" {
			t.Errorf("%q: error = %v, want %s", text, err, "INVALID_ARGUMENT")
		}
	}
}
