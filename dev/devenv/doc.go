//go:build linux

// Package devenv runs a small cluster on the local machine: servers, a node and
// workloads, each in its own process, with all files in one directory. Users get the shop of
// package sample, or their own programs and containers, which the environment only watches.
// Tests and benchmarks get one idle workload, "the sample".
//
// With root privileges, each sample workload runs in a network namespace behind a veth pair,
// as a pod does. Otherwise the node proxies a
// plain listener to it.
//
// All processes stop when [Env.Close] is called or the calling process dies.
package devenv
