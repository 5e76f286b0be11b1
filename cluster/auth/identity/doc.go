//go:build linux

// Package identity issues certificates, manages the cluster's keys, encrypts
// secrets in commands and enforces the deny-list.
//
// # Keys
//
// Seal keys encrypt ("seal") secrets in the replicated state, including the issuing
// CA's private key. The first seal key comes with a server's credentials. Each
// later one is sealed with its predecessor and replicated through the log, so it
// reaches every server before any data sealed with it. Servers keep copies of the
// keys in their data directories, and any server can issue certificates.
//
// # Enrollment
//
// The command that consumes a token records the key being certified. A use
// therefore counts exactly once across servers and failovers, and a retry with the
// same key succeeds. Only the SHA-256 hash of a token's secret is replicated, and
// an invalid token causes no write.
//
// # Environments
//
// The engine calls a [Sealer] to encrypt the environment variables in a command
// after computing its digest. They are decrypted only for the owner of an
// intercept. An oversized environment is dropped and counted; it does not fail the
// command.
//
// All types are safe for concurrent use.
package identity
