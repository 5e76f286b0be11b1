// Package relay joins clients with nodes that cannot be reached otherwise.
//
// # What it does
//
// A node makes connections to relays and waits on them; a client makes one and
// names the node that it wants. The relay joins the two and passes bytes on,
// which are encrypted from end to end: it knows who speaks with whom and how
// much, nothing else. Every connection shows a ticket (internal/ticket) and is
// joined once. When the node waits at another server only, the client is
// forwarded there, one hop at most; which servers nodes wait at is soft state
// in cluster/presence, under [OfferID].
//
// # What a stream costs
//
// Two descriptors, two goroutines and no buffer while nothing moves. Bytes go
// through a pipe of the kernel's, which is borrowed for as long as they take.
// There is no queue: who does not read stops who sends to him, and nobody else.
//
// # How streams end
//
// The end of one direction is passed on, a broken one resets both sides. What
// relays refuse they say with one byte.
//
// # Bounds
//
// Offers per node, pipes, and descriptors: at 80 % of what the process may have
// open, connections are refused, so that Raft and the API go on.
//
// # Ownership and concurrency
//
// Serve owns the connection that it is given and returns when a client's is
// over, or a node's joined or gone. All methods may be called from any
// goroutine.
package relay
