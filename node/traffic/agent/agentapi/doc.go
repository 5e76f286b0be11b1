// Package agentapi serves the published contract telepresence.agent.Agent in a
// pod: what clients of the newer generation connect to, because their manager
// relays nothing.
//
// A client that came here
//
//   - is asked to dial for visitors of what it intercepts (WatchDial, and the
//     Tunnel that answers; see Ask),
//   - connects from the pod to elsewhere (any other Tunnel), and
//   - looks up names as the pod knows them (Lookup).
//
// # Who is served
//
// The contract has no authentication: the service is there only when the node's
// configuration asks for it, and whoever reaches the pod reaches it. The manager
// decides on every client and every destination (Admitter); it admits sessions of
// published clients without certificates, whose ids cannot be guessed, to what
// its own listener for them would let them do. Callers without such a session
// cost the manager a few questions a second and nobody anything else.
//
// # Lifetime
//
// Serve runs until its context ends; from then on nobody is asked and nobody new
// is served. Tunnels that are open go on, until Finish has seen their end.
//
// # Bounds
//
// Connections and streams of a pod, streams of a client, the requests that wait
// for one of them, and what is dialled (tunnel.Dialer) each have a limit.
package agentapi
