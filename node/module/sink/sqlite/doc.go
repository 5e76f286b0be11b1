// Package sqlite is the sink that stores module rows in a SQLite database on the
// node, subject to a size and an age limit.
//
// Each module has a table with its name. The table trivet_ranges records every
// batch and the number of rows dropped before it. Queries are read-only and run on
// separate connections with limited memory and temporary storage.
package sqlite
