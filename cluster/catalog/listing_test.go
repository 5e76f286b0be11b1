//go:build linux

package catalog

import (
	"slices"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestHoldersPayForThePortsOfPods(t *testing.T) {
	const ports, portBytes = 2048, 90
	pod := &commandv1.Pod{Containers: []*commandv1.Container{{Ports: slices.Repeat([]*commandv1.ContainerPort{{Port: 80}}, ports)}}}
	row := &commandv1.WorkloadRow{Kubernetes: new(commandv1.KubernetesWorkload), Pods: []*commandv1.Pod{pod}}
	if got := SizeOf(row); got < ports*portBytes {
		t.Errorf("SizeOf(a pod with %d ports) = %d", ports, got)
	}
}
