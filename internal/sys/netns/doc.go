//go:build linux

// Package netns runs code and creates sockets in other network namespaces.
//
// A socket stays in the namespace in which it was created. This package therefore
// enters a namespace only briefly, on a dedicated locked thread, and leaves all I/O
// to ordinary goroutines. Addresses must be literal because name resolution could
// run on another thread.
//
// It guarantees that:
//   - the caller's thread never changes namespace;
//   - a thread that cannot restore its namespace is discarded;
//   - the main thread, which cannot be discarded and backs /proc/PID/ns/net, is
//     never used;
//   - listeners use plain TCP, because a sockmap cannot hold MPTCP sockets;
//   - the namespace's settings do not choose how much a TCP socket may receive.
//
// All functions are safe for concurrent use; closing a [Handle] at worst fails
// calls in progress. Entering a namespace requires CAP_SYS_ADMIN, without which
// errors wrap EPERM.
//
//	ns, err := netns.Open("/run/netns/pod-a")
//	if err != nil {
//		return err
//	}
//	defer ns.Close()
//	ln, err := netns.Listen(ctx, ns, "tcp", ":8080")
package netns
