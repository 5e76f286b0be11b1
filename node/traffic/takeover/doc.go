//go:build linux

// Package takeover gets an application's established TCP connections onto the node's
// routing path without failing a request.
//
// The state of a socket cannot show that it is between requests: a pooled connection, a
// quiet WebSocket and a paused event stream look alike, and any close can cross a request
// on the wire. So a [Watcher] waits for the caller's next data.
//
//   - An HTTP/1 request proves that the previous exchange is over. A socket filter keeps it
//     from the application, unacknowledged. [Socket.Move] then recreates the connection in
//     this process with TCP_REPAIR, and the caller's retransmission arrives there.
//     Data that looks like a request may be part of a body, unless it follows a request that
//     [Watcher.Release] has let pass and the server has answered.
//   - HTTP/2 has state that cannot be moved. [Socket.GoAway] asks the caller to open its
//     next streams on a new connection, and lets the open ones finish.
//   - A WebSocket is recognized, so that it can be left alone.
//
// If this process dies or hangs, the filter releases a request after 500 ms.
//
// The package needs Linux 5.8, CAP_NET_ADMIN, and CAP_BPF or CAP_SYS_ADMIN.
package takeover
