package sink

import (
	"time"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// A Sink is a destination of rows. It is safe for concurrent use. Because a failing
// sink must not stop a module, it reports errors through Status.
type Sink interface {
	// Name identifies the sink in status reports and metrics.
	Name() string
	// Open begins a run of a module. Runs of the same module do not overlap. The
	// result is nil if the sink needs no live rows from this run.
	Open(Schema) Table
	// Status returns the status of each module that the sink knows, by module name.
	// It does not wait for I/O.
	Status() map[string]Status
}

// A Table receives the rows of one run of a module. Calls are serialized.
type Table interface {
	// Append accepts a valid block. It neither waits for I/O nor retains the data.
	Append(rowset.Block)
	// Close ends the run.
	Close()
}

// A Schema describes the rows of one version of a module.
type Schema struct {
	// Module is the full name of the table. To a sink, each table is a module of its own.
	Module  string
	Columns rowset.Columns
	Metrics []modbundle.Metric
}

// Status describes one sink's progress with one module. Counters start at zero
// with the process.
type Status struct {
	// Sink is the name of the sink.
	Sink string
	// Written counts the delivered rows, and Dropped the rows that never will be.
	Written, Dropped uint64
	// Pending is the number of rows that await delivery, and Lag is how long the
	// oldest of them has waited.
	Pending uint64
	Lag     time.Duration
	// Err is the current failure or degradation, or nil if the sink is healthy.
	Err error
}
