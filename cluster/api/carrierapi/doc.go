//go:build linux

// Package carrierapi implements trivet.carrier.v1.Carriers, which issues relay
// tickets, session grants and pod grants.
//
// Tickets are derived from the cluster's keys and are not stored, so any server
// can issue tunnel tickets, even during an election. Without a leader, a server
// decides on its last state for as long as its lease lasts; see package grants. That
// state may predate a partition, so such decisions are provisional: they renew no lease,
// and a node follows them only into pods to which it has confirmed the user's access.
// Package roles decides which roles may use each service.
package carrierapi
