// Package debugpages provides the console's pages with the logs of nodes and workloads, and
// with kernel traces.
//
// Every call to a node is audited, so the pages that make one do not refresh by themselves.
package debugpages
