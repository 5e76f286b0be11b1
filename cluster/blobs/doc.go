// Package blobs stores module bundles on a server's disk, addressed by digest. Their
// metadata is in the replicated state.
//
// A push reaches only a majority of the servers, and neither the log nor a snapshot
// carries the content. Each server therefore runs a [Repairer], which copies the
// bundles that it lacks from the others.
package blobs
