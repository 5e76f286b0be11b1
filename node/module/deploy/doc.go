//go:build linux

// Package deploy implements the agent side of Tricorder's ModuleDeployer contract:
// it runs the modules that the manager assigns to a node.
//
// The manager resends all assignments on every new stream, so requests are
// idempotent. Modules keep running while the node is disconnected. The manager also
// sends an inventory of all modules, and the agent stops the modules missing from it.
//
// # Actors
//
// Each module and each pre-flight check has its own actor, so a slow request
// delays no other module. A new request for a module cancels the previous one. If
// the mailbox is full, the request fails with [ReasonBusy] and the manager retries
// it. Events and rows never pass through a mailbox.
//
// # Failures
//
// A worker crash fails the actor, which its supervisor restarts with backoff. The
// manager receives FAILED, followed by SUCCEEDED once the module is running again.
// Errors of the module itself are reported without a restart, and a version that
// exceeded its budget is not started again until it is undeployed or replaced, or the
// process restarts.
//
// After a panic, the actor resumes from its requests. Only if it keeps failing does the manager
// receive FAILED, until the actor succeeds after its quarantine.
//
// A new version is fetched and checked while the old one runs. If it then fails to
// start, the old version is started again.
//
// # Counts
//
// The agent keeps the counts of the running version and of the one before it, across
// restarts of their workers. It sends them only when a rollout asks.
package deploy
