// Package sink distributes the rows of modules to storage and to live watchers.
//
// Modules append rows to a [Router] and never block. Every [Sink] and every
// [Subscription] has its own bounded queue; rows that do not fit are dropped and
// counted for that consumer only.
package sink

import (
	"iter"

	"trivet/internal/modbundle"
	"trivet/node/module/row"
)

// A Sink stores rows. Its methods are called from a single goroutine.
type Sink interface {
	// Write stores a batch atomically. If it fails, the rows count as dropped. An
	// empty batch announces a new schema.
	Write(Batch) error
	// Prune applies the sink's retention policy. It is called after each round of
	// writes.
	Prune() error
}

// A Schema describes the rows of one version of a module. It is immutable.
type Schema struct {
	Module  string
	Columns []modbundle.Column
	Layout  *row.Layout
}

// NewSchema returns the schema of a valid manifest. If symbols is nil, stack
// addresses are not resolved.
func NewSchema(m *modbundle.Manifest, symbols row.Symbols) *Schema {
	layout := row.NewLayout(m)
	layout.Symbols = symbols
	return &Schema{Module: m.Name, Columns: m.Columns, Layout: layout}
}

// A Batch is a sequence of rows with the same schema.
type Batch struct {
	*Schema
	// Data holds the concatenated rows.
	Data []byte
	// Dropped is the number of the module's rows that a Sink has missed since its
	// last non-empty batch.
	Dropped uint64
}

// Len returns the number of rows.
func (b Batch) Len() int { return len(b.Data) / b.Layout.Size }

// Rows yields each row, decoded as by [row.Layout.Values].
func (b Batch) Rows() iter.Seq[[]any] {
	return func(yield func([]any) bool) {
		clock, size := row.Now(), b.Layout.Size
		for i := range b.Len() {
			if !yield(b.Layout.Values(b.Data[i*size:][:size], clock)) {
				return
			}
		}
	}
}
