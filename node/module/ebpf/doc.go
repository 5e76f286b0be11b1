//go:build linux

// Package ebpf loads and attaches the eBPF programs of a module, and reads their
// output from a ring buffer, a perf event array or a polled map.
//
// If a required program fails to attach, all are detached. Nothing is pinned, so the
// kernel releases every program, map and link when the process exits.
package ebpf
