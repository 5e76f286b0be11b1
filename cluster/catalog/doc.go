//go:build linux

// Package catalog tells the API handlers which workloads and pods exist.
//
// Without Kubernetes, [Reported] reads the nodes' reports from the replicated state. On
// Kubernetes, package inventory implements the same interface from the API server.
package catalog
