//go:build linux

// Package pods adds the namespace, pod, container and workload to module rows, and omits
// the rows of foreign processes.
//
// A row has a cgroup ID, a process ID, or both. Three sources lead from there to names:
//
//	process to cgroup     the kernel, through package tasks
//	cgroup to container   containerd and Docker, by the cgroup path in the runtime spec
//	pod to workload       the manager, on Kubernetes
//
// A row with only a network namespace belongs to the pod of the oldest process in it.
// A container of the workloads file is a process and its descendants instead.
//
// The same index tells which cgroups to read for the table requests_pods; see [Resolver.RecordUsage].
//
// # Foreign processes
//
// eBPF programs see the whole kernel. A process is foreign if it is outside the node's PID
// namespace and those below it or, with [Config.WorkloadsOnly], outside its pods. A cgroup is
// foreign if the node has no process in it. Where there may be foreign processes, a row is
// kept only if its process, cgroup or network namespace is known to be the node's.
//
// A module with a [Scope] also loses the rows that are not known to be of a pod in it.
//
// # Ordering
//
// The kernel reports a task before it runs, so draining those reports before each block
// of rows finds every process in the block. containerd stores a container before its
// cgroup exists, so a list that starts after a cgroup was seen settles whether it is a
// container's. A row waits briefly for that list and for the manager, unless the source
// is known to be failing.
//
// Ended processes are remembered, and with them their cgroups and names. If a row fits
// two containers, as it may after a process ID is reused, it gets no names and is counted.
package pods
