//go:build linux

package inventory

import (
	"cmp"
	"fmt"

	"google.golang.org/grpc/codes"
	corev1 "k8s.io/api/core/v1"

	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Limits on one object or workload, which stop accidents. A workload beyond one is listed as failed.
const (
	// maxContainers and maxPorts apply to a pod or a template, and to all of a workload together.
	maxContainers = 256
	maxPorts      = 2048
	// maxSpecEntries bounds the mounts of a pod, and the arguments and headers of its probes. Servers
	// and nodes decode them, and each then takes many times its encoded size.
	maxSpecEntries = 4096
	// maxServices bounds the Services of a workload, which may have one for each pod. Together they
	// may also have maxPorts.
	maxServices = 1024
	// maxDeclaredBytes bounds the variables and files of a pod or a template, with each counted
	// as often as it is used.
	maxDeclaredBytes = 4 << 20
)

// checkCounts describes the limit that spec exceeds, or returns "".
func checkCounts(spec *corev1.PodSpec) string {
	// Responses repeat these names, and the API server does not validate those of a custom resource.
	const maxNameBytes = 63
	containers, ports, longest := servingContainers(spec), 0, 0
	for _, c := range containers {
		ports += len(c.Ports)
		longest = max(longest, len(c.Name))
		for _, p := range c.Ports {
			longest = max(longest, len(p.Name), len(p.Protocol))
		}
	}
	return cmp.Or(checkCount(len(containers), maxContainers, "containers"), checkCount(ports, maxPorts, "ports"),
		checkCount(longest, maxNameBytes, "bytes in the name of a container or port"))
}

// countSpecEntries returns the number that maxSpecEntries limits.
func countSpecEntries(spec *corev1.PodSpec) (n int) {
	for _, c := range servingContainers(spec) {
		n += len(c.VolumeMounts)
		for _, p := range []*corev1.Probe{c.StartupProbe, c.LivenessProbe, c.ReadinessProbe} {
			if p != nil && p.Exec != nil {
				n += len(p.Exec.Command)
			}
			if p != nil && p.HTTPGet != nil {
				n += len(p.HTTPGet.HTTPHeaders)
			}
		}
	}
	return n
}

// checkParts is like checkCounts for the merged containers of a workload and its Services.
func checkParts(k *commandv1.KubernetesWorkload, services []*object) string {
	var ports, servicePorts int
	for _, c := range k.GetContainers() {
		ports += len(c.GetPorts())
	}
	for _, s := range services {
		servicePorts += len(s.ports)
	}
	return cmp.Or(checkCount(len(k.GetContainers()), maxContainers, "containers"), checkCount(ports, maxPorts, "ports"),
		checkCount(len(services), maxServices, "Services"), checkCount(servicePorts, maxPorts, "Service ports"))
}

func checkCount(n, limit int, noun string) string {
	if n <= limit {
		return ""
	}
	return fmt.Sprintf("it has %d %s, and the limit is %d", n, noun, limit)
}

// checkSize returns an error if o was too large to convert.
func (o *object) checkSize() error {
	if o.tooLarge == "" {
		return nil
	}
	return errTooLarge(o.id, o.tooLarge)
}

func errTooLarge(key id, cause string) error {
	return errs.New(codes.ResourceExhausted, fsm.ReasonTooLarge, "%s in namespace %q is too large: %s", key.ref(), key.namespace, cause).
		WithHint("declare fewer of them for %s", key.ref())
}
