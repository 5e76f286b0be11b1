package render

import (
	"encoding/json"
	"fmt"
	"io"
)

// A Printer writes the output of one command. It is not safe for concurrent use.
type Printer struct {
	// Out receives results. Err receives notes and errors.
	Out, Err io.Writer
	Format   Format
	// Width is the terminal width in columns. If it is 0, tables are not truncated.
	Width int
	// Scope, if set, completes the commands that a note suggests.
	Scope func(note string) string
}

// list is the JSON and YAML form of a list.
type list[T any] struct {
	Items    []T    `json:"items"`
	Revision uint64 `json:"revision"`
}

// List prints items read at the given state revision. For an empty table, it prints
// a note with the plural noun to p.Err instead.
func List[T any](p *Printer, items []T, revision uint64, noun string, columns []Column[T]) error {
	switch p.Format {
	case JSON, YAML:
		if items == nil {
			items = []T{}
		}
		return p.writeDocument(list[T]{Items: items, Revision: revision})
	case JSONL:
		for _, item := range items {
			if err := p.WriteLine(item); err != nil {
				return err
			}
		}
		return nil
	}
	if len(items) == 0 {
		p.Notef("No %s found.", noun)
		return nil
	}
	return writeTable(p.Out, items, columns, p.Format == Wide, p.Width)
}

// Object prints v in a structured format, or calls text for the table formats.
func Object(p *Printer, v any, text func(w io.Writer) error) error {
	switch p.Format {
	case JSON, YAML:
		return p.writeDocument(v)
	case JSONL:
		return p.WriteLine(v)
	}
	return text(p.Out)
}

// Resultf is like [Object] for a text that is one formatted message. It adds the final newline.
func (p *Printer) Resultf(v any, format string, args ...any) error {
	return Object(p, v, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, fmt.Sprintf(format, args...))
		return err
	})
}

// Notef writes a line of progress or a warning to p.Err, in every format.
func (p *Printer) Notef(format string, args ...any) {
	note := fmt.Sprintf(format, args...)
	if p.Scope != nil {
		note = p.Scope(note)
	}
	fmt.Fprintln(p.Err, Clean(note))
}

func (p *Printer) writeDocument(v any) error {
	data, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return fmt.Errorf("encode output: %w", err)
	}
	data = append(AppendJSON(nil, data), '\n')
	if p.Format == YAML {
		if data, err = ToYAML(data); err != nil {
			return fmt.Errorf("encode output: %w", err)
		}
	}
	return p.write(data)
}

// WriteLine writes v as one line of compact JSON.
func (p *Printer) WriteLine(v any) error {
	data, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode output: %w", err)
	}
	return p.write(append(AppendJSON(nil, data), '\n'))
}

func (p *Printer) write(data []byte) error {
	if _, err := p.Out.Write(data); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}
