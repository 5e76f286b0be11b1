//go:build linux

// Package recover provides offline tools for a stopped server's data directory:
// forcing a new Raft configuration after permanent loss of quorum, and inspecting
// past state.
//
// Both reject a directory that is in use or has no state. [Recover] makes a backup
// first, and [State] works on a temporary copy.
package recover
