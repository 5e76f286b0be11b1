//go:build linux

// Package containerd discovers workloads from the containers of a containerd
// daemon.
//
// # Identifying pods
//
// Running containers form a pod if they share a CRI pod UID or a network namespace.
// A Kubernetes pod is described only by the kubelet's own labels and annotations, and
// has no workload until the manager assigns one. Other names and ports come from, in
// order of precedence:
//
//   - trivet labels on the container, such as [LabelWorkload];
//   - the Docker container name, or Compose project and service, and the exposed
//     ports. These come from the Docker API.
//
// Other containers are ignored. Pods on the host network are listed but cannot be
// intercepted unless [Settings.HostNetwork] is set.
//
// # Tracking changes
//
// A [Source] lists the tasks after each event, and every 30 seconds. It reads each
// container once, and again only if it changes. While
// containerd is unreachable it serves the last list, minus exited processes. The
// list is cached on disk to survive a node restart.
//
// A [Directory] serves module rows, which also need the names of containers that ran
// for a moment.
//
// # Pausing containers
//
// [Source.Replace] pauses containers for intercepts that replace the application.
// Each pause is recorded on disk first, so the next Source can resume the container
// after a crash. Neither pausing nor resuming involves containerd.
package containerd
