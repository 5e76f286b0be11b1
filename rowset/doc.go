// Package rowset defines the portable form of module rows.
//
// A worker decodes kernel events into a [Block] once. The same bytes then go to the
// node's store, to the sinks and to clients, so no later stage depends on C struct
// layouts or on the machine that produced the rows.
//
// # Encoding
//
// A block is a sequence of rows, and a row is one value per column. A value starts
// with an unsigned varint tag:
//
//	0      NULL
//	1      a number follows, as an unsigned varint
//	2      a number follows, as 8 little-endian bytes
//	3+n    n bytes follow
//
// The column's [Type] gives the meaning of the number or the bytes.
package rowset
