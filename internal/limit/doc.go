// Package limit holds the limits that a process applies where work enters it. Handlers do not use
// them: behind the entrance, a full buffer stops its sender.
//
// # Before authentication
//
// Refusing connections at a limit lets the peers that arrived first lock out all
// other peers. A [Gate] instead admits every connection, and evicts the oldest connection of the
// source that holds the most. A flood thus displaces its own connections. A peer that
// shares the flood's address keeps its connection until it is the oldest from that address.
//
// A [Port] applies a Gate to a plaintext listener, and a [Handshake] limits the bytes of a TLS
// handshake. A [Rate] limits the requests that are costly to authenticate. [ServerOptions] and
// [NewAdminServer] limit the size and duration of requests.
//
// # After authentication
//
// A [Quota] is a count for each identity, and a [Pacer] a rate. They stop accidents.
//
// A [Monitor] measures the memory and descriptors that the process really uses. Near either limit,
// the process refuses new work and finishes the work that it has accepted. Nothing is refused
// because of an estimate.
package limit
