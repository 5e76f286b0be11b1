//go:build linux

package serverhealth

import (
	"maps"
	"strings"
	"testing"
	"time"

	"trivet/internal/health"

	_ "trivet/test/kit/strict"
)

func TestCheckLatency(t *testing.T) {
	const ms = time.Millisecond
	type rtts = map[string]time.Duration
	for name, tc := range map[string]struct {
		rtts                 rtts
		multiplier           int
		level, message, hint string
	}{
		"no samples":            {nil, 1, health.OK, "not measured", ""},
		"same rack":             {rtts{"a": ms / 2, "b": ms}, 1, health.OK, "RTT is 1ms; leader lease is 250ms", ""},
		"at the limit":          {rtts{"a": 83 * ms}, 1, health.OK, "83ms", ""},
		"one slow peer":         {rtts{"a": ms, "b": 120 * ms}, 1, health.Warning, "RTT to b is 120ms", "raftMultiplier to 2 on all servers"},
		"sufficient multiplier": {rtts{"a": 120 * ms}, 2, health.OK, "lease is 500ms", ""},
		"multiplier too low":    {rtts{"a": 300 * ms}, 2, health.Warning, "RTT to a is 300ms", "raftMultiplier to 4"},
		"beyond the maximum":    {rtts{"a": time.Second}, 10, health.Warning, "RTT to a is 1s", "closer together"},
	} {
		got := CheckLatency(tc.rtts, 250*ms*time.Duration(tc.multiplier), tc.multiplier)
		if got.Level != tc.level || !strings.Contains(got.Message, tc.message) || !strings.Contains(got.Hint, tc.hint) || (tc.hint == "" && got.Hint != "") {
			t.Errorf("%s: CheckLatency() = %+v, want %s with %q and hint %q", name, got, tc.level, tc.message, tc.hint)
		}
	}
}

func TestClockSkew(t *testing.T) {
	type offsets = map[string]time.Duration
	for name, tc := range map[string]struct {
		offsets offsets
		skew    time.Duration
		outlier bool
	}{
		"no samples":        {},
		"synchronized":      {offsets{"b": time.Second, "c": time.Second}, time.Second, false},
		"peer is skewed":    {offsets{"b": 0, "c": -time.Minute}, -time.Minute, false},
		"local is skewed":   {offsets{"b": time.Minute, "c": time.Minute}, time.Minute, true},
		"peers disagree":    {offsets{"b": time.Minute, "c": time.Hour}, time.Hour, false},
		"minority measured": {offsets{"b": time.Minute}, time.Minute, false},
	} {
		if skew, outlier := clockSkew(tc.offsets, 3); skew != tc.skew || outlier != tc.outlier {
			t.Errorf("%s: clockSkew() = %s, %t, want %s, %t", name, skew, outlier, tc.skew, tc.outlier)
		}
	}
}

// A duplicate series would fail the whole Prometheus scrape.
func TestSeveritiesMergesDuplicateNames(t *testing.T) {
	got := Severities([]health.Check{{Name: "log", Level: health.Critical}, {Name: "log", Level: health.Warning}, {Name: "disk", Level: health.OK}})
	if want := map[string]int{"log": 2, "disk": 0}; !maps.Equal(got, want) {
		t.Errorf("Severities() = %v, want %v", got, want)
	}
}
