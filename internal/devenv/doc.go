//go:build linux

// Package devenv runs a small cluster on the local machine: servers, a node and a
// sample workload, each in its own process, with all files in one directory.
//
// With root privileges, the sample runs in a network namespace behind a veth pair,
// because a host's traffic to itself is never stolen. Otherwise the node proxies a
// plain listener to the sample.
//
// All processes stop when [Env.Close] is called or the calling process dies.
package devenv
