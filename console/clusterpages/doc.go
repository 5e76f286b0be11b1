// Package clusterpages provides the console's pages about servers, nodes, findings, actors,
// access, the audit log, workloads, pods and intercepts.
package clusterpages
