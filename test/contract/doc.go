// Package contract tests conformance to the telepresence.manager.Manager contract:
// RPC responses, watches, tunnels and the scenarios from Telepresence's own manager
// tests. It starts three server processes and runs every case against each, using
// direct RPCs and package peersim. Only the expiry test runs an in-process server.
//
// Each case has its own namespace, workloads and identities, so cases run in
// parallel on one cluster. As in peersim, "legacy" means Telepresence 2.20 and
// "modern" means 2.28 to 2.30.
package contract
