// Package sqlite keeps the rows of modules on their node, in one SQLite file, until they are
// too old or too many.
//
// Every module has a table of its name. Rows are written by one goroutine, in batches;
// who makes them never waits: what does not fit into the queue is dropped and counted, and
// the table of ranges (trivet_ranges) says where. Queries read, and can do nothing else.
package sqlite
