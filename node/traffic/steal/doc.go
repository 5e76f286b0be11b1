//go:build linux

// Package steal defines the interface for taking over a pod's inbound traffic
// without a restart or a sidecar. Its subpackages implement [Backend], in order of
// preference:
//
//   - sklookup steers TCP and UDP with a BPF program (Linux 5.10 or later).
//   - proxy listens in front of the application and needs no privileges.
//
// A new connection or datagram is stolen if its destination matches an armed [Key]
// and the traffic process's heartbeat is fresh. Otherwise it reaches the
// application, so a crash or a hang fails open. Connections from inside the pod are
// stolen too, except the node's own. Established connections and pod-local datagrams
// are not.
//
// The sk_lookup backend is split between processes. The supervisor owns an
// Attachment and passes its descriptors to the traffic process, which adopts them
// as a Backend. Queued connections and armed keys therefore survive a restart of
// the traffic process.
package steal
