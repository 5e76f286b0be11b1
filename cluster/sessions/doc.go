//go:build linux

// Package sessions holds the operations on sessions and intercepts that all of the
// manager's APIs share: it finds the caller's session, checks grants, and proposes the
// commands.
//
// Packages sessionapi and nodeapi serve them to trivet's client and nodes, and package
// telepresence adapts them to the Telepresence contract. The caller's identity comes
// from the context; see package roles.
package sessions
