//go:build linux

package nodeapi

import (
	"trivet/cluster/catalog"
	"trivet/internal/output/nodeview"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// toStoredWorkloads converts a node's report to the storage schema.
func toStoredWorkloads(workloads []*nodev1.Workload) []*commandv1.WorkloadReport {
	stored := make([]*commandv1.WorkloadReport, len(workloads))
	for i, w := range workloads {
		stored[i] = &commandv1.WorkloadReport{Namespace: w.GetNamespace(), Name: w.GetName(), Kind: w.GetKind()}
		for _, pod := range w.GetPods() {
			stored[i].Pods = append(stored[i].Pods, toStoredPod(pod))
		}
	}
	return stored
}

func toStoredPod(pod *nodev1.Pod) *commandv1.Pod {
	stored := &commandv1.Pod{Name: pod.GetName(), Uid: pod.GetUid(), Ip: pod.GetIp(), HostNetwork: pod.GetHostNetwork()}
	for _, c := range pod.GetContainers() {
		container := &commandv1.Container{Name: c.GetName(), Id: c.GetId()}
		for _, p := range c.GetPorts() {
			container.Ports = append(container.Ports, &commandv1.ContainerPort{
				Name:     p.GetName(),
				Port:     p.GetPort(),
				Protocol: p.GetProtocol(),
			})
		}
		if c.GetId() == nodeview.StoppedProcess {
			stored.Phase = commandv1.PodPhase_POD_PHASE_UNREADY
		}
		stored.Containers = append(stored.Containers, container)
		stored.Sidecar = stored.GetSidecar() || c.GetName() == catalog.SidecarContainer
	}
	return stored
}
