// Package nat redirects new TCP connections of a network namespace to a port of the
// namespace itself, by rules of nftables, for as long as somebody says so.
//
// Rules outlive the process that made them. So they all depend on an element of a
// set that the kernel takes out after a moment (Table.Keep): when the process dies or
// hangs, or the whole node does, new connections go where they would have gone, and
// what is left of the table does nothing. Sweep removes it later.
//
// Only the first packet of a connection is redirected, by the kernel's connection
// tracking, which the table turns on in the namespace. Connections that were there
// before go on; so do redirected ones when the rule has gone, until the table has.
// What the namespace sends to itself never comes by the rules.
//
// A Table is a name and may be used from any goroutine and process; it keeps nothing
// open. The functions need CAP_NET_ADMIN.
package nat
