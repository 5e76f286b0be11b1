package top

import (
	"strings"
	"time"

	"trivet/local/diagnosis"
	"trivet/local/requeststats"
)

// formatRate, formatShare and formatLatency leave a cell empty if there were no requests.

func formatRate(perSecond float64) string {
	if perSecond == 0 {
		return ""
	}
	return diagnosis.FormatNumber(perSecond)
}

func formatShare(part, whole uint64) string {
	if whole == 0 {
		return ""
	}
	return diagnosis.FormatShare(float64(part) / float64(whole))
}

// formatFailures returns the share of n failures in the requests of s, or "?" if a zero would rest on no status.
func formatFailures(n uint64, s requeststats.Stats) string {
	if n == 0 && s.IsMostlyUnknown() {
		return "?"
	}
	return formatShare(n, s.Requests)
}

func formatLatency(d time.Duration) string {
	if d <= 0 {
		return ""
	}
	return diagnosis.FormatLatency(d)
}

// formatPeriod returns a duration in whole seconds, without the units that are zero at its end.
func formatPeriod(d time.Duration) string {
	text := d.Round(time.Second).String()
	if strings.HasSuffix(text, "m0s") {
		text = strings.TrimSuffix(text, "0s")
	}
	if strings.HasSuffix(text, "h0m") {
		text = strings.TrimSuffix(text, "0m")
	}
	return text
}
