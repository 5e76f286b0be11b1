// Package forward carries stolen traffic to the intercepting client, and falls back
// to the application when it cannot. It also makes clients' outbound connections
// from pods. Package agent sets the routes, and its tests cover both packages.
//
// # TCP
//
// A [Forwarder] reads nothing from a connection until the client has connected to
// its target, so a failed attempt can be retried on another server. After
// [DefaultHoldTimeout] the connection goes to the application, or is reset if the
// intercept replaces the application. It is also reset if the client's dial fails
// or the tunnel breaks: a truncated stream never ends cleanly.
//
// Waiting connections are limited per pod and open ones per process. Every outcome
// is counted with its reason.
//
// # UDP
//
// The datagrams from one source to one port form a flow (see package udp), which is
// treated like a connection but waits only for [FlowHoldTimeout]. A flow closes when
// it is idle or its route changes, and a DNS flow once its queries are answered.
package forward
