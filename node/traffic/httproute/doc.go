// Package httproute sends each HTTP request on a connection to its own destination.
//
// [Serve] detects the protocol. HTTP/1.x is forwarded byte for byte, and HTTP/2 without
// TLS frame by frame. Any other protocol is spliced to the default destination.
// Connections to destinations are dialed on demand and never shared between callers. They last as long
// as the caller's own, because a login can belong to a connection.
//
// The default destination is transparent. It gets what the router cannot parse, together with
// the rest of that connection, and judges it. When it closes or resets its connection, the
// caller sees the same. But an HTTP/1 request that has reached the router by then, and was not yet
// forwarded, gets a new connection. No request is sent twice.
//
// A request for any other destination is called diverted. A failure there yields status 502
// and leaves the caller's other requests alone. [Decision.Private] rewrites the fields of its
// response that address caches.
//
// There are no response timeouts, because a destination may be stopped in a debugger.
// Over HTTP/2, such a destination can use up neither the connection's flow-control
// window nor its streams: the diverted requests beyond their share get status 503.
//
// The router adds no timeout: it waits for as long as the caller and the destination do. A
// head that is too large or too slow to be routed goes to the default destination as it arrives,
// and meets that server's limits.
//
// Once a stream of an HTTP/2 connection has been diverted, the router must decode every head, so a
// head of more than 4 MiB ends that connection.
//
// Each connection has buffers of a bounded size, so a slow reader stops only its own
// sender. Diverted HTTP/2 streams are also subject to [Options.Memory].
package httproute
