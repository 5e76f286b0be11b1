//go:build linux

// Package forward carries stolen traffic to the intercepting client, and falls back
// to the application when it cannot. It also makes clients' outbound connections
// from pods. Package agent sets the routes, and tests both packages with real sockets.
//
// # TCP
//
// For trivet's own client, a [Forwarder] opens a carrier stream and starts copying
// without waiting for a response. If the client goes away before acknowledging the
// stream, the data read so far is replayed to the application, unless it may have run
// a request whose method is not safe. The client gets a report of both kinds when it returns.
//
// For an upstream Telepresence client, nothing is read until the client has connected to
// its target, so a failed attempt can be retried on another server. After
// [DefaultHoldTimeout] the connection goes to the application, and later ones follow
// without waiting until the client responds again.
//
// A connection is reset if it would fall back to a replaced application, the client's
// dial fails or the tunnel breaks: a truncated stream never ends cleanly. At the client's
// stream limit, new connections wait. Every outcome is counted with its reason.
//
// # Overload
//
// Package nodehealth decides which pods are overloaded, and their agents then bypass their ports. The memory and
// descriptors that are left serve the traffic that has already arrived. If these reserves run low too,
// connections wait in the listen backlog, except for probes.
//
// # HTTP
//
// If a port has a filter or a probe rule, package httproute serves its connections. Each
// request goes to the first of: a probe rule, a filter, the intercept of the whole port,
// the application. The node lets go of a caller only when the agent stops or yields, or under
// overload, and then waits for a moment without open requests. Only the end of a drain does not wait.
//
// Any other connection to a client is only followed. If that client is away or its intercept ends,
// an idle HTTP/1 connection goes on with the router, and all others end.
//
// Catches and wiretaps take no part in routing. Package tap serves them from copies, and this
// package only carries each copy to its client, on a stream of its own.
//
// # UDP
//
// The datagrams from one source to one port form a flow (see package udp), which is
// treated like a connection but waits only for [FlowHoldTimeout]. A flow closes when
// it is idle or its route changes, and a DNS flow once its queries are answered.
package forward
