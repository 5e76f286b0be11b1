//go:build linux

// Package load generates the client workload of a chaos run: key reads and writes,
// sessions, intercepts and watches. It records every response with its timing for
// package check.
//
// Clients pick servers at random. Like trivet's own clients, they retry a write
// with an unknown outcome on another server with the same request number.
package load
