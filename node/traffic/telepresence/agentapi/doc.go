//go:build linux

// Package agentapi serves the telepresence.agent.Agent API inside a pod, for stock
// Telepresence clients that connect to agents instead of tunneling through the
// manager.
//
// A client receives dial requests for its intercepts with WatchDial and responds
// with a Tunnel. Any other Tunnel is an outbound connection from the pod. Lookup
// resolves names as the pod would.
//
// # Security
//
// The API has no authentication, so it is disabled by default. The manager
// authorizes every session and destination (see [Admitter]): it admits only the
// unguessable session IDs of clients without certificates, with the permissions
// they have on its compat listener. Checks for unknown sessions are rate limited.
// Connections and streams are bounded, and new calls are refused while the node is
// nearly out of memory or file descriptors.
package agentapi
