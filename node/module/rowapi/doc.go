// Package rowapi implements the trivet.row.v1.Rows service, through which users
// watch and query a node's module rows and read its event counters.
//
// The TLS handshake admits only the operator and debug roles. Watches and queries
// are logged with the caller's identity.
//
// A slow reader never blocks a module: it misses rows and receives their count.
// Queries are limited in concurrency, duration and result size.
package rowapi
