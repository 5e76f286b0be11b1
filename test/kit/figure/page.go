package figure

import (
	"bytes"
	_ "embed"
	"errors"
	"html/template"
	"io/fs"
	"os"
	"path/filepath"
)

//go:embed page.html
var pageText string

var pageTemplate = template.Must(template.New("page").Parse(pageText))

// A Page is a report with one figure.
type Page struct {
	Title string
	// Verdict is the first sentence. Bad shows it as a failure or warning.
	Verdict string
	Bad     bool
	// Command repeats the run.
	Command string
	// Summary precedes the figure, and Details follow it.
	Summary, Details []Section
	Figure           [][]Panel
}

// A Section has any of its parts, in this order.
type Section struct {
	Heading    string
	Paragraphs []string
	// Table starts with the headings of its columns.
	Table [][]Cell
	// Frame is a whole HTML document.
	Frame string
}

// A Cell is text with a Tone. If it has a Remark, that stands below the text and gets the tone instead.
type Cell struct {
	Text, Remark string
	Tone         Tone
}

// A Tone colors a cell. The zero value is neutral.
type Tone string

// The tones.
const (
	Good Tone = "good"
	Bad  Tone = "bad"
)

// Row returns neutral cells.
func Row(texts ...string) (cells []Cell) {
	for _, text := range texts {
		cells = append(cells, Cell{Text: text})
	}
	return cells
}

// Save replaces the file at path with the page or, if path ends in ".svg", with only its figure.
func (p Page) Save(path string) error {
	data := SVG(p.Figure...)
	if filepath.Ext(path) != ".svg" {
		var out bytes.Buffer
		fields := map[string]any{"Page": p, "SVG": template.HTML(data)} //nolint:gosec // the SVG's text is escaped
		if err := pageTemplate.Execute(&out, fields); err != nil {
			return err
		}
		data = out.Bytes()
	}
	// An earlier run may have been root's.
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil { //nolint:gosec // like the page
		return err
	}
	return os.WriteFile(path, data, 0o644) //nolint:gosec // it is meant to be shared
}
