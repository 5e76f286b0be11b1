// Package peersim simulates upstream Telepresence agents and clients and upstream
// Tricorder agents. It is written from the upstream contracts and deliberately
// shares no code with the product, so that the two cannot share a bug.
//
// Legacy peers behave like Telepresence 2.20, and modern peers like 2.28 to 2.30.
// Each arrives, sends keepalives, opens watches and handles requests on its own.
// Tests call methods for the actions of a user. The peers recover from errors as
// their upstream counterparts do:
//   - [LegacyAgent] ends its session on an RPC or stream error, departs, and
//     arrives again on a later tick. It does not reopen a dial, DNS or log level
//     stream that ended cleanly.
//   - [ModernAgent] never abandons its session. It reopens a broken watch after
//     calling ReconnectAgent.
//   - [LegacyClient] departs when a keepalive returns NotFound or Unavailable. If
//     Depart also fails, it tries to reuse the session.
//   - [Client22] exits when a watch breaks, like Telepresence 2.22.
//   - [ModernClient] redials and calls ReconnectClient when a keepalive fails.
//
// [ModuleAgent] simulates a Tricorder agent, and [ModuleNode] its counterpart in a trivet node.
//
// A Telepresence peer runs until its context is canceled or Close or Kill is
// called; both methods wait for its goroutines. Tests wait on the peer's bounded
// [EventLog]. Dial requests beyond Limits.Tunnels are dropped and logged as
// [DialDropped]. A peer uses two to seven goroutines besides those of gRPC, so one
// process can run thousands, optionally over a [Shared] connection.
//
// [CheckLogEntry] and [DecodeLikeDbg] apply the checks of Metropolis's dbg to logs.
package peersim
