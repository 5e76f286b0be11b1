//go:build linux

// Package pgtest runs Debian's PostgreSQL for tests and benchmarks.
package pgtest
