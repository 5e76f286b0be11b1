//go:build linux

// Package bench benchmarks trivet with real processes. Each benchmark returns a
// [Result] and asserts nothing. Absolute numbers depend on the machine, so compare
// ratios within one run.
//
// A store is a three-server cluster of trivet or etcd. All stores run at the same
// time and are measured in alternating rounds, so that background load affects them
// equally. One load generator drives them all, with pre-encoded requests, so that
// only the servers differ.
//
// Child processes exit with the benchmark, even if it is killed.
package bench
