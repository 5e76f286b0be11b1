//go:build linux

// Package doctor evaluates the health of the whole cluster.
//
// The Raft configuration and the replicated state say which servers, nodes and modules
// should exist. Node processes report to any server, which keeps their reports in memory.
// A diagnosis asks every member for its own checks and those reports, so it takes one
// round trip however many nodes there are, and needs no quorum.
//
// docs/guides/runbook.md lists the checks.
package doctor
