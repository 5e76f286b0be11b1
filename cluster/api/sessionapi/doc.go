//go:build linux

// Package sessionapi implements trivet.session.v1.Sessions, through which trivet's client
// creates and follows intercepts.
//
// Any server can serve a session. The state that it streams is a function of the replicated
// state, so a client that moves to another server needs no recovery beyond opening its
// stream again.
package sessionapi
