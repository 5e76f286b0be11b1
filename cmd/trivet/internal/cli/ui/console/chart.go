package console

import (
	"encoding/json"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// A Unit is the unit of the values in a [Chart].
type Unit string

// The units that static/charts.js can format.
const (
	PerSecond Unit = "rate"
	Seconds   Unit = "seconds"
)

// A Chart is a line chart over time, and the argument of the "chart" template.
type Chart struct {
	// ID is unique in the page.
	ID    string `json:"-"`
	Title string `json:"-"`
	Unit  Unit   `json:"unit"`
	// Times are in Unix seconds, in increasing order.
	Times  []int64  `json:"times"`
	Series []Series `json:"series"`
}

// A Series is one line of a [Chart].
type Series struct {
	Name string `json:"name"`
	// Color names a color in static/layout.css, such as "accent".
	Color string `json:"color"`
	// Values has an element for each time. Nil leaves a gap.
	Values []*float64 `json:"values"`
}

// JSON returns the chart as static/charts.js reads it.
func (c Chart) JSON() (string, error) {
	data, err := json.Marshal(c)
	return string(data), err
}

// Summary describes the chart for users who cannot see it.
func (c Chart) Summary() string {
	var parts []string
	for _, s := range c.Series {
		low, high, last := math.Inf(1), math.Inf(-1), 0.0
		for _, v := range s.Values {
			if v != nil {
				low, high, last = min(low, *v), max(high, *v), *v
			}
		}
		if low <= high {
			parts = append(parts, fmt.Sprintf("%s: between %s and %s, most recently %s",
				s.Name, c.format(low), c.format(high), c.format(last)))
		}
	}
	return strings.Join(append([]string{c.Title}, parts...), ". ")
}

func (c Chart) format(v float64) string {
	if c.Unit == Seconds {
		return formatDuration(time.Duration(v * float64(time.Second)))
	}
	return FormatDecimal(v) + " per second"
}

// FormatDecimal formats a non-negative number with two significant digits, or as a whole
// number if it has more. Only zero is shown as 0.
func FormatDecimal(v float64) string {
	if v >= 9.95 {
		return formatNumber(int64(math.Round(v)))
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 2, 64), 64)
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}
