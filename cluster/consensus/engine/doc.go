//go:build linux

// Package engine gives RPC handlers read and write access to the replicated state.
// It forwards to the leader, waits out elections and retries across failovers.
//
// Every command carries a request number, assigned by the caller or by this server,
// so a retry is applied at most once. A write returns only when the local state
// reflects it. A rejected command yields an *errs.Error with the state machine's
// reason.
//
// A user's command enters the log only if it would change the state and its caller has a grant.
//
// Reads are served from the local state once it satisfies the requested [Level].
package engine
