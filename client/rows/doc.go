// Package rows reads module rows from many nodes concurrently. It discovers the
// nodes and connects to them through the relays. An unreachable node is reported to
// the caller and does not delay the others.
//
// A [Reader] is safe for concurrent use, and its methods leave no goroutines
// running when they return.
package rows
