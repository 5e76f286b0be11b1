//go:build linux

// Package tracer recognizes the TCP connections of health probes in the kernel.
//
// Addresses do not identify a probe: masqueraded Service traffic has the kubelet's
// source address, and a sidecar has that of an exec probe. A [Tracer] instead examines
// the process that calls connect, with one BPF program for all pods on the root cgroup. That works
// with any cgroup layout and needs Linux 5.8 with BTF.
package tracer
