//go:build linux

// Package workload describes the workloads on a node: their pods, addresses,
// network namespaces, containers, ports and environments.
//
// A [Source] provides the current [Set]. [File] reads one from YAML, for processes
// outside a container runtime; package containerd discovers containers; [Join]
// combines sources.
//
// A Set and its contents are immutable. Sets and sources are safe for concurrent
// use.
//
//	src, err := workload.Open("workloads.yaml", "node-a", logger)
//	if err != nil {
//		return err
//	}
//	go src.Run(ctx)
//	set, changed := src.Get()
package workload
