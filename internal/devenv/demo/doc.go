// Package demo implements "trivet demo". It starts a cluster, finds the failing route of a
// sample workload, catches a request, and replays it on a local process. On the way, it
// kills the node's traffic process and servers.
//
// Every result comes from real traffic or from the servers' API. The demo stops at
// the first failed step. Outside Linux, the package has only the report.
package demo
