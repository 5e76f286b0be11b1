// Package deathwatch starts an election as soon as the leader's process exits,
// without waiting for Raft's timeout.
//
// Servers keep idle connections to each other. If the one to the leader closes and
// a redial is refused or reaches a different process, the leader has exited,
// because a listening socket lives exactly as long as its process. Hangs,
// partitions and packet loss look different and are left to Raft.
//
// A firewall can produce the same symptoms for one server, so voters exchange
// evidence and act only when a majority agrees. The voter with the most complete
// log campaigns first, and the other voters follow at intervals.
//
// These elections skip the pre-vote. To limit disruption, a server that has already
// voted does not campaign, and none campaigns more than once per second in a term.
package deathwatch
