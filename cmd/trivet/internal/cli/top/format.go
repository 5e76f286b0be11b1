package top

import (
	"math"
	"strconv"
	"strings"
	"time"
)

// formatNumber keeps the whole part of a positive number, and at least two digits.
func formatNumber(v float64) string {
	decimals := max(1-int(math.Floor(math.Log10(v))), 0)
	text := strconv.FormatFloat(v, 'f', decimals, 64)
	if decimals == 0 {
		return text
	}
	return strings.TrimSuffix(strings.TrimRight(text, "0"), ".")
}

func formatRate(perSecond float64) string {
	if perSecond == 0 {
		return ""
	}
	return formatNumber(perSecond)
}

// formatShare returns a percentage that is 0% or 100% only if that is exact.
func formatShare(part, whole uint64) string {
	percent := 100 * float64(part) / float64(whole)
	switch {
	case whole == 0:
		return ""
	case part == 0:
		return "0%"
	case percent < 0.01:
		return "<0.01%"
	case part < whole:
		percent = min(percent, 99)
	}
	return formatNumber(percent) + "%"
}

func formatLatency(d time.Duration) string {
	switch {
	case d <= 0:
		return ""
	case d < time.Second:
		return formatNumber(d.Seconds()*1000) + "ms"
	}
	return formatNumber(d.Seconds()) + "s"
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
