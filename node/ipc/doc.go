//go:build linux

// Package ipc implements the protocol between the node's supervisor and its child
// processes.
//
// A child inherits one end of a SOCK_SEQPACKET pair as descriptor 3. Each packet is
// a JSON message that may carry descriptors (SCM_RIGHTS). Responses that can exceed
// a packet, such as metrics, are written to a pipe sent with the request.
//
// Every child receives its settings in the handshake, sends heartbeats and serves
// its metrics; see [Handler]. The traffic process also receives descriptors from the
// supervisor and takes part in handovers; see [TrafficHandler] and [Events].
//
// Processes that are not parent and child meet in the state directory; see [Peer].
//
// Parent and child are the same build, but peers may differ. Server and Client are safe for concurrent use.
package ipc
