// Package ticket creates and verifies the short-lived tokens that connect clients
// to nodes.
//
// A [RelayTicket] admits one connection to one relay. It is sent in a [Preamble],
// and the relay responds with a [Status]. The relay records the ticket's nonce in a
// [ReplayGuard] to prevent reuse.
//
// A [Grant] proves to a node that a client owns a session. It can be reused until
// it expires, but only with that client's certificate.
//
// All keys are derived from the cluster's keys by [Derive], so any server can
// verify the tickets of any other without shared storage. Grant keys are derived
// per node, so a node cannot forge grants for other nodes.
//
// A token consists of a version, a kind, its claims in a fixed order, and an
// HMAC-SHA-256 of all these. It is about 150 bytes long and is not encrypted.
//
// Everything in this package is safe for concurrent use.
package ticket
