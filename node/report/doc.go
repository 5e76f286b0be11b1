//go:build linux

// Package report sends the health of a node process to the servers.
//
// Each process reports on its own connection, so its silence shows that it has crashed,
// hangs or cannot reach a server, even while the node's other processes work.
package report
