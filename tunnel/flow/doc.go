// Package flow implements the protocol that multiplexes streams between a client
// and a node. It does no I/O, reads no clock and is not safe for concurrent use;
// package carrier drives it.
//
// # Resumption
//
// Each side of a [Session] appends frames to a log and keeps them until the peer
// acknowledges them. A carrier transmits the log in order. When the carrier fails,
// the two sides exchange the offset of the last complete frame that they received
// and continue from there. Every frame is therefore processed exactly once, and all
// streams resume together without any per-stream negotiation.
//
// # Streams
//
// Either side opens a [Stream] and may send data immediately. Each direction ends
// with a FIN. A reset ends both, but is ordered after the data that preceded it.
//
// # Flow control
//
// A sender needs credit from the receiver for every byte of a stream, so a received
// frame always fits in memory and a slow reader stalls only its own stream. Credit
// beyond [MinWindow] is reserved from a [Budget].
//
// A session also limits its total unacknowledged bytes, to keep queues in the
// network short. While that limit is reached, streams send in round-robin order, and small writes
// on otherwise idle streams go first.
package flow
