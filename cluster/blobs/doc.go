//go:build linux

// Package blobs stores module bundles on a server's disk, addressed by digest. Their
// metadata is in the replicated state.
//
// The Raft log does not carry the content. A [Replicator] writes it to a majority of the
// voters, and each server's [Repairer] copies the bundles that it lacks from the other servers.
package blobs
