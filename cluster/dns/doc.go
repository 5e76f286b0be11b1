// Package dns resolves names on behalf of clients.
//
// A [Broker] and a [Router] send queries to Telepresence agents that call
// WatchLookupDNS, which resolve them inside their pods. A [Resolver] handles the
// remaining queries, using the server's name servers and the workloads reported by nodes. All
// types are safe for concurrent use.
package dns
