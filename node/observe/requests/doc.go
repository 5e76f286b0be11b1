//go:build linux

// Package requests turns the socket events of the built-in module "requests" into one
// [Request] for each exchange of HTTP/1, HTTP/2, gRPC, FastCGI, PostgreSQL, MySQL, Redis and DNS,
// and for each connect that fails or is slow. Of other protocols over TCP it times the turns.
// [Tracker.Waiting] lists the requests that are in progress.
//
// It does no I/O, reads no clock and starts no goroutine. Payloads are hostile input, and
// only a prefix of each may have been captured. A response is paired with a request only
// where the bytes in between are accounted for; all else is reported as [Undecoded].
package requests
