//go:build linux

// Package relay connects clients to nodes that they cannot dial directly.
//
// A client dials a relay and names a service of a node, and the relay joins it to a connection
// from that node. The node opens one on request, if it has an [Offer] at the relay, or keeps a spare
// one open. Traffic is encrypted end to end, so the relay sees only identities and byte counts. Every
// connection presents a relay ticket (see internal/auth/ticket) and receives a one-byte status. If only
// another server can reach the node, the client is forwarded there, by at most one hop. Servers
// advertise their nodes in cluster/presence under [PresenceID].
//
// # Streams
//
// An idle stream uses two file descriptors, two goroutines and no buffer. Bulk data is
// spliced through a pooled kernel pipe, and small messages are copied. There is no queue: a slow
// reader blocks only its own sender. A half-close is propagated, and an error resets both sides.
//
// # Limits
//
// Idle connections, waiting clients and pipes are bounded. [Config.Admit] decides on new connections. A stream
// lasts however slowly its peers read, and ends when TCP finds one of them gone.
package relay
