//go:build linux

// Package tasks follows the kernel's processes, threads and their cgroups with eBPF.
//
// Modules see the IDs of the initial PID namespace, which /proc does not show inside
// another one, and /proc forgets a process as soon as it ends. A [Tracker] has neither
// limit. The package needs Linux 5.8 with BTF, and no mounted file system but /proc.
package tasks
