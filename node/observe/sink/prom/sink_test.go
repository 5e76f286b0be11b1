package prom

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"trivet/internal/module/modbundle"
	"trivet/node/observe/sink"
	"trivet/rowset"
	_ "trivet/test/kit/strict"
)

var (
	events = rowset.Columns{{Name: "workload", Type: rowset.Text}, {Name: "took", Type: rowset.Duration}, {Name: "load", Type: rowset.Float}}
	log2   = rowset.Columns{
		{Name: "disk", Type: rowset.Text, Role: rowset.RoleKey},
		{Name: "low", Type: rowset.Uint, Role: rowset.RoleLow, Unit: "us"},
		{Name: "high", Type: rowset.Uint, Role: rowset.RoleHigh, Unit: "us"},
		{Name: "count", Type: rowset.Uint, Role: rowset.RoleCount},
	}
)

func block(columns rowset.Columns, values ...any) rowset.Block {
	b := rowset.Block{Columns: columns, Len: len(values) / len(columns)}
	for _, v := range values {
		switch v := v.(type) {
		case string:
			b.Data = rowset.AppendBytes(b.Data, v)
		case int:
			b.Data = rowset.AppendNumber(b.Data, uint64(v))
		case float64:
			b.Data = rowset.AppendNumber(b.Data, math.Float64bits(v))
		default:
			b.Data = rowset.AppendNull(b.Data)
		}
	}
	return b
}

// scrape returns the text format and checks that it has the given samples.
func scrape(t *testing.T, s *Sink, want ...string) string {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(s)
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	for _, f := range families {
		if _, err := expfmt.MetricFamilyToText(&out, f); err != nil {
			t.Fatal(err)
		}
	}
	for _, line := range want {
		if !strings.Contains(out.String(), "\ntrivet_module_"+line+"\n") {
			t.Errorf("no sample %s in:\n%s", line, &out)
		}
	}
	return out.String()
}

func TestDeclaredMetrics(t *testing.T) {
	s := New(Settings{})
	table := s.Open(sink.Schema{Module: "my-app", Columns: events, Metrics: []modbundle.Metric{
		{Name: "calls_total", Type: "counter"},
		{Name: "load", Type: "counter", Value: "load"},
		{Name: "seconds", Type: "histogram", Value: "took", Buckets: []float64{0.5, 1}},
	}})
	scrape(t, s, "my_app_calls_total 0")
	table.Append(block(events, "a", 500_000_000, 1.5, "a", 2_000_000_000, math.NaN(), "a", nil, -1.0))
	scrape(t, s, "my_app_calls_total 3", "my_app_load_total 1.5", `my_app_seconds_bucket{le="0.5"} 1`, "my_app_seconds_sum 2.5", "my_app_seconds_count 2")
	if got := s.Status()["my-app"]; got.Written != 1 || got.Dropped != 2 {
		t.Errorf("Status() = %+v, want 1 written and 2 dropped", got)
	}
	table.Close()
	if got := scrape(t, s); got != "" {
		t.Errorf("a stopped module exports:\n%s", got)
	}
}

func TestBucketRows(t *testing.T) {
	s := New(Settings{})
	s.Open(sink.Schema{Module: "io", Columns: log2}).Append(block(log2, "a", 0, 1, 5, "a", 512, 1023, 2, "a", 512, 1023, 1, "a", 2048, nil, 1, "b", 2, 3, 1))
	scrape(t, s, `io_seconds_bucket{disk="a",le="1e-06"} 0`, `io_seconds_bucket{disk="a",le="2e-06"} 5`, `io_seconds_bucket{disk="a",le="0.000512"} 5`,
		`io_seconds_bucket{disk="a",le="0.001024"} 8`, `io_seconds_bucket{disk="a",le="67.108864"} 8`, `io_seconds_count{disk="a"} 9`,
		`io_seconds_bucket{disk="b",le="0.001024"} 1`)
}

func TestHostileLabels(t *testing.T) {
	s := New(Settings{})
	table, long := s.Open(sink.Schema{Module: "m", Columns: events}), strings.Repeat("é", 1000)
	for _, label := range []any{nil, "", "\xff\x00", `\xff\x00`, "\"} 1\n", long + "a", long + "b"} {
		table.Append(block(events, label, nil, nil))
	}
	scrape(t, s, `m_rows_total{workload=""} 2`, `m_rows_total{workload="\\xff\\x00"} 2`, `m_rows_total{workload="\"} 1\n"} 1`,
		`m_rows_total{workload="`+long[:252]+`…"} 2`)
}

func TestOverflowAndExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Settings{MaxSeries: 3})
		flood, quiet := s.Open(sink.Schema{Module: "flood", Columns: events}), s.Open(sink.Schema{Module: "quiet", Columns: events})
		for n := range 100 {
			flood.Append(block(events, fmt.Sprint(n), nil, nil))
		}
		quiet.Append(block(events, "a", nil, nil))
		scrape(t, s, `flood_rows_total{trivet_overflow="true"} 97`, `quiet_rows_total{workload="a"} 1`)
		if got := s.Status(); got["flood"].Err == nil || got["quiet"].Err != nil {
			t.Errorf("Status() = %+v, want an error for flood only", got)
		}
		time.Sleep(seriesTTL + sweepInterval)
		flood.Append(block(events, "new", nil, nil))
		if got := scrape(t, s, `flood_rows_total{workload="new"} 1`); strings.Count(got, "{") != 1 || s.Status()["flood"].Err != nil {
			t.Errorf("idle series remain:\n%s", got)
		}
	})
}

func TestUnusableMetricsAreReported(t *testing.T) {
	for want, m := range map[string]modbundle.Metric{
		"exports trivet_module_a_b_c_total": {Name: "c", Type: "counter"},
		"exports trivet_module_a_b_h_count": {Name: "h_count", Type: "histogram", Value: "took"},
		"unknown column":                    {Name: "x", Type: "counter", Labels: []string{"none"}},
		"duplicate column":                  {Name: "x", Type: "counter", Labels: []string{"took", "took"}},
		"does not allow":                    {Name: "x", Type: "counter", Labels: []string{"le"}},
		"numeric column":                    {Name: "x", Type: "counter", Value: "workload"},
		"not histogram buckets":             {Name: "x", Type: "histogram"},
		"previous bound":                    {Name: "x", Type: "histogram", Value: "took", Buckets: []float64{1, 1}},
	} {
		s := New(Settings{})
		s.Open(sink.Schema{Module: "a", Columns: events, Metrics: []modbundle.Metric{
			{Name: "b_c", Type: "counter"},
			{Name: "b_h", Type: "histogram", Value: "took"},
		}})
		s.Open(sink.Schema{Module: "a-b", Columns: events, Metrics: []modbundle.Metric{m, {Name: "ok", Type: "counter"}}})
		scrape(t, s, "a_b_c_total 0", "a_b_ok_total 0")
		if err := s.Status()["a-b"].Err; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Status() has error %v, want %q", err, want)
		}
	}
}
