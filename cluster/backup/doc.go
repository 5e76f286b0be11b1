//go:build linux

// Package backup saves and restores snapshots of a running cluster, on request
// ([Service]) and periodically ([Scheduler]). [Recover] repairs a stopped
// server after the loss of quorum. Package archive defines the file format.
package backup
