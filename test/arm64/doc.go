// Package arm64 builds the image for arm64 nodes, and runs its binary under qemu-user as a
// CLI and as a server, beside a cluster of this machine's architecture.
//
// qemu-user has no eBPF, seccomp or new namespaces for a child, so the node and the sandbox of
// "trivet run" are not covered.
package arm64
