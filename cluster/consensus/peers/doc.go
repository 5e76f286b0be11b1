//go:build linux

// Package peers manages connections to the other servers: a gRPC connection pool,
// Raft's stream layer, and the streams that mirror their attachments.
//
// All connections use mutual TLS and require the server role.
package peers
