//go:build linux

// Package rowapi implements the trivet.row.v1.Rows service, through which users
// watch and scan a node's module rows and read its counters. The same connections serve
// trivet.profile.v1.Profiler, under the same rules of access.
//
// The operator role reads everything, and the debug role all but command lines. Watches and scans are logged
// with the caller's identity.
//
// # Observers
//
// A caller with the client role is an observer. Each block is reduced to its view before
// conditions or rankings see it: to the rows of its workloads, the columns that the module
// declares observable, and the names of the peers that it observes too. The text of
// errors and warnings is withheld, because it may name other namespaces.
//
// # Cost
//
// A slow watcher never blocks a module: it misses rows and receives their count. The
// node runs no SQL for users, and the memory of a scan does not grow with the table.
// Scans beyond a fixed number are queued. Watches and profiles last too long
// to queue, so calls beyond their limits are refused.
package rowapi
