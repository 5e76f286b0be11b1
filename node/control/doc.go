//go:build linux

// Package control connects a node to the manager.
//
// Each process of a node has its own server pool, created from [PoolConfig] or by
// [Connect]. The traffic process also runs the control [Stream], which reports
// the node's workloads and receives its desired state.
//
// Every desired state carries a fence that orders it. The [FenceStore] persists the
// newest state and rejects older ones and those from other clusters. The stored
// state has no intercepts. It stays in effect across restarts and while the manager
// is unreachable.
package control
