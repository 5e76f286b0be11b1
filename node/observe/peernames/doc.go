// Package peernames adds to module rows the names of the pod or the Service at a peer's address.
//
// Only the servers know the pods of other nodes. A node asks them about the addresses in its
// rows, in batches, and keeps an answer for two seconds. It renews one that is in use before
// then, so a steady flow of rows never waits. An answer has the periods of the address's
// present and previous owner, and a row gets the names of the one that had it at the row's
// time, or NULL. While the servers are slow or unreachable, an address keeps its last known owner.
//
// A block with a new address waits for the answer, for half a second at most. All blocks
// together wait for a tenth of the time at most, so a pod that calls many addresses, such as a
// crawler, does not stall the modules.
package peernames
