// Package store is the sink that keeps module rows on the node, subject to a size
// and an age limit. It serves queries and is the buffer of the PostgreSQL sink.
//
// Each module has its own queue, writer and database file, so a flood or a damaged
// file affects no other module. A file holds compressed blocks and one document
// with the schema versions and the gaps. Readers copy a few blocks at a time and
// hold no lock while they process them.
//
// A corrupt file is moved aside, and its readable blocks are copied to a new one. A file of a newer version,
// or with a layout that this build does not know, stays as it is until it is purged, and its module's status
// has the error.
//
// # Eviction
//
// While the store is too large, the namespace that holds the most loses its oldest blocks.
// One busy pod would otherwise erase the history of all other namespaces within the hour. Namespaces with
// few rows share their blocks, and those blocks count as one more namespace.
//
// # Row IDs
//
// A module's rows are numbered consecutively under a random identity; see
// [Position]. Whenever the numbering is lost, so is the identity. The pair is
// therefore unique across nodes, wiped disks and recreated modules.
package store
