package figure

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gonum.org/v1/plot/vg"
)

func TestPageIsSelfContainedAndEscaped(t *testing.T) {
	const hostile = "<script>"
	page := Page{Verdict: hostile, Figure: [][]Panel{
		{Bars{Title: hostile, Bars: []Bar{{Label: "no value", Color: Blue}}}, Timeline{Title: "no points", To: 1}},
		{Timeline{To: 10, Latency: true, Series: []Series{{Color: Blue, Points: []Point{{X: 1, Y: 0}, {X: 99, Y: 1e9}}}}}},
	}}
	if err := xml.Unmarshal(SVG(page.Figure...), new(struct{})); err != nil {
		t.Errorf("the figure is not XML: %v", err)
	}
	path := filepath.Join(t.TempDir(), "page.html")
	if err := page.Save(path); err != nil {
		t.Fatal(err)
	}
	data, _ := os.ReadFile(path)
	for _, unwanted := range []string{hostile, "NaN", "Inf", "src=", "href=", "<?xml"} {
		if strings.Contains(string(data), unwanted) {
			t.Errorf("the page contains %q", unwanted)
		}
	}
}

func TestEveryMarkHasRoom(t *testing.T) {
	timeline := Timeline{To: 60}
	for second := range 60 {
		timeline.Marks = append(timeline.Marks, Span{From: float64(second), Label: "#10 actor-crash"})
	}
	placed, _ := timeline.placeMarks()
	size := widthOf(style(Red, fontSize-1), timeline.Marks[0].Label)
	rowEnds := make(map[int]vg.Length)
	for i, p := range placed {
		if p.text < rowEnds[p.row] || p.text+size > width {
			t.Errorf("mark %d at %+v overlaps another or leaves the figure", i, p)
		}
		rowEnds[p.row] = p.text + size
	}
}

func TestNumber(t *testing.T) {
	for v, want := range map[float64]string{0.8139: "0.814", 59.8: "59.8", 116.4: "116", 95551158: "95,551,158"} {
		if got := Number(v); got != want {
			t.Errorf("Number(%v) = %q, want %q", v, got, want)
		}
	}
}
