// Package postgres is the sink that copies rows from the node's store to PostgreSQL,
// into a table per module.
//
// # Exactly once
//
// The table trivet_cursors holds the next row ID for each node and store identity.
// A transaction locks that row, copies the rows that follow it and advances it. The
// database alone thus decides which rows are new, so a lost commit response, a killed
// node and two processes with the same store all need no recovery.
package postgres
