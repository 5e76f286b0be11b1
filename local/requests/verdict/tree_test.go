package verdict

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"trivet/local/requests/inspector"
)

func drawJSON(t *rapid.T, depth int) string {
	kind := rapid.IntRange(0, min(depth, 2)).Draw(t, "kind")
	if kind == 0 {
		return rapid.SampledFrom([]string{"1", "1.0", "-2e3", "true", "false", "null", `"a"`, `"{["`, `"\u00e9\n"`, "\"\xff\"", `"\ud800"`}).Draw(t, "scalar")
	}
	var parts []string
	for range rapid.IntRange(0, 3).Draw(t, "size") {
		name := ""
		if kind == 2 {
			name = rapid.SampledFrom([]string{`"a":`, `"\u0061" : `, `"[":`}).Draw(t, "name")
		}
		parts = append(parts, name+drawJSON(t, depth-1))
	}
	return fmt.Sprintf([]string{1: "[%s]", 2: " {%s}"}[kind], strings.Join(parts, ", "))
}

// Whatever a decoder has seen before, it agrees with package json.
func TestTreeDecoder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var decoder treeDecoder
		text := drawJSON(t, 4)
		for range 6 {
			at := rapid.IntRange(0, len(text)).Draw(t, "at")
			next := rapid.SampledFrom([]string{text, text[:at], text[:at] + drawJSON(t, 2) + "," + text[at:], "[" + text + "]", drawJSON(t, 4)}).Draw(t, "next")
			var want any
			isValid := json.Valid([]byte(next))
			if isValid {
				d := json.NewDecoder(strings.NewReader(next))
				d.UseNumber()
				_ = d.Decode(&want)
				text = next
			}
			if got, ok := decoder.decode(next); ok != isValid || !cmp.Equal(want, got) {
				t.Fatalf("decode(%q) = %v, %t; want %v", next, got, ok, want)
			}
		}
	})
}

func TestRepeatedBodiesAreWorkedOnOnce(t *testing.T) {
	var items []string
	for i := range 2000 {
		items = append(items, fmt.Sprintf(`{"id":%d,"price":5}`, i))
	}
	list := "[" + strings.Join(items, ",") + "]"
	var was, now inspector.Detail
	was.Response.Content, now.Response.Content = list, strings.Replace(list, `700,"price":5`, `700,"price":6`, 1)
	m := new(memo)
	m.newDocument(was, true)
	if allocations := testing.AllocsPerRun(1, func() { m.decoder.decode(list); m.decoder.decode(now.Response.Content) }); allocations > 100 {
		t.Errorf("decoding like bodies takes %v allocations", allocations)
	}
	allocations := testing.AllocsPerRun(1, func() {
		docs := mapTriple(triple[inspector.Detail]{was, now, was}, func(d inspector.Detail) document { return m.newDocument(d, true) })
		if findings := m.compare(docs, nil).findings; len(findings) != 1 || findings[0].Field != ".[].price" || findings[0].Now != "6" {
			t.Errorf("findings = %+v", findings)
		}
	})
	if allocations > 50 {
		t.Errorf("a further round takes %v allocations", allocations)
	}
	docs := triple[document]{before: m.newDocument(was, true), now: m.newDocument(now, true), after: m.newDocument(was, true)}
	if c := m.compare(docs, func(finding) bool { return true }); c.findings != nil {
		t.Errorf("with an excuse, the findings are %+v", c.findings)
	}
}
