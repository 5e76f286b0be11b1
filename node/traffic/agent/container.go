package agent

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"trivet/internal/interceptmd"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
)

// locateContainers returns the intercepts, in which each undeclared port has the container
// that listens on it. The manager can only guess that container.
func (a *agentActor) locateContainers() []*manager.InterceptInfo {
	infos, listeners := slices.Clone(a.intercepts), map[uint16]string{}
	for i, info := range infos {
		_, port, err := resolveTarget(a.cfg.Pod, info)
		if err != nil || port.Protocol != steal.TCP || !interceptmd.IsNative(info.GetSpec()) || !isAmbiguous(a.cfg.Pod, port.Number) {
			continue
		}
		name := a.listeners[port.Number]
		if name == "" {
			name = findListener(a.cfg.Pod, port.Number)
		}
		if listeners[port.Number] = name; name != "" {
			infos[i] = proto.CloneOf(info)
			infos[i].Spec.ContainerName = name
		}
	}
	a.listeners = listeners
	return infos
}

// isAmbiguous reports whether pod has several containers, none of which declares port.
func isAmbiguous(pod *workload.Pod, port uint16) bool {
	return len(pod.Containers) > 1 && !slices.ContainsFunc(pod.Containers, func(c workload.Container) bool {
		return slices.ContainsFunc(c.Ports, func(p workload.Port) bool { return p.Number == port && p.Protocol == workload.TCP })
	})
}

// findListener returns the name of the container that listens on port, or "".
func findListener(pod *workload.Pod, port uint16) string {
	for _, c := range pod.Containers {
		if ports, _ := probes.ListeningPorts(pod, c); slices.Contains(ports, port) {
			return c.Name
		}
	}
	return ""
}

func findContainer(pod *workload.Pod, name string) workload.Container {
	if i := slices.IndexFunc(pod.Containers, func(c workload.Container) bool { return c.Name == name }); i >= 0 {
		return pod.Containers[i]
	}
	return workload.Container{Name: name}
}
