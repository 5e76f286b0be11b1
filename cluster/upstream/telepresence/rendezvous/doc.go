//go:build linux

// Package rendezvous pairs the two ends of a gRPC tunnel, which may connect to
// different servers.
//
// The first end waits under the connection ID and the target session. A dial
// request reaches that session through the server that holds its dial stream. The
// second end then finds the first, locally or on another server, and [upstream.Relay]
// copies frames between them, one at a time per direction.
//
// That hop between servers is the exception. trivet's own node first asks where the client
// is (see [Exchange.FindClient]), and opens its end there.
//
// Nothing is replicated: a tunnel ends with its streams or their servers.
package rendezvous
