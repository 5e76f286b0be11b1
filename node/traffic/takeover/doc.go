//go:build linux

// Package takeover gets an application's established TCP connections onto the node's routing
// path. It touches a connection only for a request that an intercept wants.
//
// A socket does not show what happened before the node began to look. An idle connection, a paused
// upload and a server that still owes a response all have empty queues. So the package concludes
// nothing from silence, and takes its evidence from the two peers.
//
// # HTTP/1
//
// A [Watcher] attaches a filter to the server's socket. The filter copies the start of each request,
// and holds those with a clue that they may be wanted: it drops their segments, and the Watcher sends the copies on
// unless the request is taken. A held byte is not acknowledged, so if this process dies or stalls,
// the hold runs out and the caller's retransmission arrives.
//
// To take a request, [Hold.Drain] tells the server's socket that the caller has no room, and gives
// it a last request of the node's own, which asks for a close. [Hold.Move] then recreates the
// connection in this process with TCP_REPAIR. This is sound for three reasons:
//
//   - No caller gets another request's response. A server answers in order, so once it has closed,
//     it has written all that it owed, followed by its answer to the last request. That answer
//     is known from a second connection, and stays behind the closed window. All before it
//     reaches the caller, ahead of the response to the held request. If the output does not end
//     with that answer, the held request is not answered. Only the Hold can open the window, so
//     the death of this process releases nothing.
//   - No stranger loses a request. The earlier requests are answered by the server, and the later
//     ones follow the held one. The server gets no byte of these, and the new socket starts at
//     their first. The held bytes are no stranger's body: either the framing of a request that was
//     seen and answered says that a request starts there ([Hold.Certain]), or the user of this
//     package knows whose they are, because they carry a key.
//   - A wanted request does not reach the server unnoticed. It is held from the moment of
//     [Watcher.Watch], and one that is not taken is reported as an [Event].
//
// # HTTP/2
//
// HTTP/2 has state that cannot be moved, so a [Reconnector] asks the caller to open its next streams
// on a new connection. It follows the frames in copies of the connection's packets, from a response
// that answers a request which it has seen. The kernel then accepts its GOAWAY frame only if the
// server has written nothing since the end of a frame, and checks that under the socket's lock.
// A caller may fail the requests that it had queued, and nothing on the wire shows whether it will. A
// Reconnector therefore runs only where a user has asked for it.
//
// Connections of other protocols are left alone: nothing shows when they could be closed.
//
// # Requirements
//
// The package needs Linux 5.10 with BTF, CAP_NET_ADMIN, CAP_NET_RAW, and CAP_SYS_ADMIN or CAP_BPF
// and CAP_PERFMON. To move a connection to a privileged port, it needs CAP_NET_BIND_SERVICE.
package takeover
