// Package roles authorizes RPCs by the role in the caller's certificate.
//
// Package rpcroles lists the roles allowed to call each RPC. An RPC without an entry
// is denied, and a test checks that every registered RPC has one. Object-level
// checks, such as session ownership, belong to the handlers and the state machine.
package roles
