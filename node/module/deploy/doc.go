//go:build linux

// Package deploy runs the modules that the manager assigns to a node.
//
// The manager sends the complete desired state on every new stream and after every change.
// The agent turns each assignment and pre-flight check that is new on the stream into a request
// to an actor, and stops whatever the state no longer asks for. Requests are idempotent, and
// modules keep running while the node is disconnected.
//
// # Actors
//
// Each module, pre-flight check and [Job] has its own actor, so a slow request
// delays no other module. A new request for a module replaces the previous one, so
// requests never queue. Events and rows never pass through a mailbox.
//
// # Failures
//
// A worker crash fails the actor, which its supervisor restarts with backoff. The
// manager receives the error, followed by a success once the module is running again.
// Errors of the module itself are reported without a restart, and a version that
// exceeded its budget is not started again until it is undeployed or replaced, or the
// process restarts.
//
// After a panic, the actor resumes from its request. Only if it keeps failing does the manager
// receive an error, until the actor succeeds after its quarantine.
//
// A new version is fetched and checked while the old one runs. If it then fails to
// start, the old version is started again.
//
// # Counts
//
// The agent keeps the counts of the running version and of the one before it, across
// restarts of their workers. It sends them only when a rollout asks.
package deploy
