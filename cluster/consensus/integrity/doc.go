//go:build linux

// Package integrity detects and repairs a server whose state has diverged.
//
// Every state machine retains the digests of recent revisions. A [Monitor]
// periodically compares them with the digests of the other voters, at equal revision and
// schema, and treats the majority's digest as correct. A server with a different
// digest stops serving, copies a peer's state and resumes once its digest matches.
// The repair never modifies the Raft log, term or vote.
//
// If no digest has a majority, the Monitor only raises a health warning. The exception is a state
// that was migrated from an earlier schema, which gives way to the leader's.
package integrity
