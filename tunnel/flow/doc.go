// Package flow implements the protocol that multiplexes streams between a client
// and a node. It does no I/O, reads no clock and is not safe for concurrent use;
// package carrier drives it.
//
// # Resumption
//
// Each side of a [Mux] appends its frames to a log, which is one sequence of bytes for all
// streams, and a carrier transmits the log in order. When the carrier fails, the two sides
// exchange [Mux.Received] and each continues its log from the other's value. All streams thus
// resume together, without any negotiation of their own.
//
// No byte is lost, because a side discards only what its peer has acknowledged. The peer
// acknowledges only what it has processed, so the offset at which it resumes is still in the log.
//
// No byte is repeated, because Received advances by whole frames, in the call that processes them.
// The part of a frame that a failed carrier has delivered is dropped with that carrier, and the
// frame is sent again from its start. The driver must do its share: it stops using the old carrier
// before it reads Received, so that no late frame arrives after the peer was given the offset.
//
// Credit, FINs and resets are frames in the same log, so they too take effect exactly once, and
// in order with the data.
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
// beyond [MinWindow] is reserved from the peer's [Share] of a [Budget].
//
// A mux also limits its total unacknowledged bytes, to keep queues in the
// network short. While that limit is reached, streams send in round-robin order, and small writes
// on otherwise idle streams go first.
package flow
