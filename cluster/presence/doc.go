// Package presence tracks which sessions have open streams on which servers.
//
// A [Registry] holds this server's streams, and a [View] aggregates the reports of
// all servers. Both are soft state that reconnecting streams rebuild. An
// unreachable server has no attachments, so its loss must not be mistaken for the
// departure of its sessions.
//
// All types are safe for concurrent use.
package presence
