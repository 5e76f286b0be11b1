//go:build linux

// Package bootstrap lets an installation on Kubernetes start without prepared
// certificates or tokens.
//
// The servers share two objects in their namespace. The Secret holds the root CA and
// the first seal key. The first server to create it wins, and each server keeps a
// copy on its volume, so that it can restart without the API server. Like the
// volumes, the Secret outlives the Helm release. It never changes: a server that starts in the
// last year of the root certificate, or later, renews it in memory.
//
// The ConfigMap tells nodes and clients how to reach and verify the servers. It also
// records that a Raft cluster exists, which stops servers that lost their volumes from
// forming a second cluster. It is deleted with the release, so a new release may start empty.
//
// Nodes prove their names with projected ServiceAccount tokens.
package bootstrap
