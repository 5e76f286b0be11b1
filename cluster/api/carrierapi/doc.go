//go:build linux

// Package carrierapi implements trivet.carrier.v1.Carriers, which issues relay
// tickets, session grants and pod grants.
//
// Tickets are derived from the cluster's keys and are not stored, so any server
// can issue tunnel tickets, even during an election. A server that has lost
// contact with the leader refuses, because its state may predate a partition.
// Package roles decides which roles may use each service.
package carrierapi
