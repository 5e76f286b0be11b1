//go:build linux

// Package nftables implements steal.Backend with NAT redirect rules, for kernels
// without sk_lookup. It supports only TCP, enables connection tracking in the pod,
// and needs CAP_NET_ADMIN.
//
// Rules outlive the process that created them, so each depends on a lease: a set
// element that the kernel expires unless a heartbeat renews it. After a crash or
// hang the rules match nothing, and [Sweep] removes them on the next start.
//
// Only SYN packets are matched, so established connections are unaffected. The
// output hook covers connections from inside the pod, and a socket mark exempts the
// node's own. Redirected connections outlive their rule but not the table.
package nftables
