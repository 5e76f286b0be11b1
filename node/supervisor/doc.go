//go:build linux

// Package supervisor implements the node's parent process. It restarts child
// processes that exit or hang, each under its own [Policy], and owns the
// descriptors that must outlive the traffic process: pod attachments, listeners and
// the heartbeat map. It carries no traffic. [Run] is the entry point.
//
// # Guarantees
//
//   - Connections in a pod's accept queue survive a traffic process crash, because
//     the next process gets the same listener.
//   - A traffic process whose heartbeat is a second old is killed, unless it is only
//     busy or waiting for a CPU or a disk. New connections reach the application, which is
//     resumed if it was paused, until the process has recovered or its replacement is up.
//   - A child that reports a hang or a failed actor is replaced at once. If that repeats, each
//     new traffic process first leaves the pods to their applications for a while.
//   - In an upgrade, the old traffic process stays active until the new one is ready,
//     and then keeps its established connections.
//   - The failure of an auxiliary process (modules, debug) affects no other process.
//   - When Run returns, all children have exited and all pods are detached. If the
//     supervisor is killed, the kernel stops stealing and the children exit.
//
// # Upgrades
//
// Several daemons may share a state directory. The owner holds its lock. A newer daemon
// starts a traffic process and, once that is ready, receives the lock and the
// attachments over a socket. The older one then drains its connections. The file
// transfer.go says who owns what at each step, and what happens if either side dies.
//
// On Kubernetes each daemon is a pod, called an instance. An older instance stands by
// until it is terminated, and regains the node if the newer one exits first. Elsewhere,
// SIGUSR2 makes the node's first process start the newer daemon as its child.
//
// # Concurrency
//
// Each ChildSpec has a slot, whose goroutine alone starts, promotes and stops its
// processes. Goroutines for each process watch it and serve its IPC socket; they
// record events and wake the slot. Exported methods are safe for concurrent use.
package supervisor
