package flame

import (
	"encoding/xml"
	"errors"
	"io"
	"strings"
	"testing"
)

func TestWriteSVG(t *testing.T) {
	t.Parallel()
	var c Counter
	for range 3 {
		c.Add("main;work;std::sort<int>")
	}
	c.Add("main;idle")
	c.Add("")
	draw := func() string {
		var b strings.Builder
		if err := WriteSVG(&b, "4 & more", c.Frames()); err != nil {
			t.Fatal(err)
		}
		return b.String()
	}
	svg := draw()
	at := 0
	for _, want := range []string{"4 &amp; more", "main: 4 samples, 100.0 %", "work: 3 samples, 75.0 %", "std::sort&lt;int&gt;: 3", "idle: 1 samples, 25.0 %"} {
		i := strings.Index(svg[at:], want)
		if i < 0 {
			t.Fatalf("%q is missing or out of order:\n%s", want, svg)
		}
		at += i
	}
	for d := xml.NewDecoder(strings.NewReader(svg)); ; {
		if _, err := d.Token(); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
	}
	if draw() != svg || c.Total() != 5 {
		t.Errorf("output is not deterministic, or Total() = %d, want 5", c.Total())
	}
}
