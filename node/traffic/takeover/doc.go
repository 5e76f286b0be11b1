//go:build linux

// Package takeover gets an application's established TCP connections onto the node's
// routing path without failing a request.
//
// The state of a socket cannot show that it is between requests: a pooled connection, a
// quiet WebSocket and a paused event stream look alike, and any close can cross a request
// on the wire. So a [Watcher] waits for the caller's next data.
//
//   - An HTTP/1 request proves that the previous exchange is over. The first one passes, and a
//     socket filter copies its head, which says where the next one starts. The filter keeps that
//     one from the application and copies it whole. The Watcher recreates the connection in this
//     process with TCP_REPAIR and resends the copy, so the caller need not retransmit.
//   - HTTP/2 has state that cannot be moved. [Socket.GoAway] asks the caller to open its
//     next streams on a new connection, and lets the open ones finish.
//   - A WebSocket is recognized, so that it can be left alone.
//
// The filter holds requests only while [Watcher.Serve] is keeping up. If this process dies or
// hangs just then, the filter lets retransmissions pass after 500 ms.
//
// The package needs Linux 5.8, CAP_NET_ADMIN, CAP_NET_RAW, and CAP_BPF or CAP_SYS_ADMIN.
package takeover
