//go:build linux

// Package sourceip preserves the source address of stolen connections that the node
// forwards to the application.
//
// A [Rewriter] attaches BPF programs to the cgroup of the application's listener,
// which change the peer address returned by accept and getpeername. Packets are not
// modified, so ss, /proc/net/tcp and firewall rules still see the pod's address.
// The programs are detached when the process exits. [Announce] tells the module requests the same.
//
// This is unavailable if the application is in the root cgroup, where the programs
// would run for every process, or if the kernel or another program's attachment
// prevents it. Callers then get an [*Error] and should dial normally.
package sourceip
