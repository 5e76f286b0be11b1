//go:build linux

// Package row converts C structs to the rows of package rowset. A [Decoder] converts
// events, and a [Table] the entries of a polled map.
package row
