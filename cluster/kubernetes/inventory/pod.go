//go:build linux

package inventory

import (
	"cmp"
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	"trivet/internal/kube"
	"trivet/internal/lazyregexp"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// staticPodUID matches the hash that the kubelet uses as the UID of a static pod. It
// cannot equal a UID from the API server, which has dashes.
var staticPodUID = lazyregexp.New(`^[0-9a-f]{32}$`)

// defaultContainerAnnotation names the container that kubectl chooses.
const defaultContainerAnnotation = "kubectl.kubernetes.io/default-container"

// readTrafficAnnotations reads what a pod declares about its ports and routes.
func (o *object) readTrafficAnnotations(p *corev1.Pod) {
	if p.Annotations[routedPortsAnnotation] != "" {
		ports, _ := parseRoutedPorts(p)
		o.routed = len(ports) > 0 && p.Spec.NodeName != ""
	}
	if annotation := p.Annotations[routesAnnotation]; annotation != "" {
		o.declaredRoutes, o.status.RoutesProblem = parseRoutes(annotation)
	}
}

func (o *object) setPod(p *corev1.Pod) {
	created, running := sets.New[string](), make(map[string]string)
	for _, s := range slices.Concat(p.Status.ContainerStatuses, p.Status.InitContainerStatuses) {
		if wasCreated(s) {
			created.Insert(s.Name)
		}
		if s.State.Running != nil {
			running[s.Name] = s.ContainerID
		}
	}
	o.labels, o.desired, o.status = flatten(p.Labels), 1, statusOf(p)
	o.setContainers(&p.ObjectMeta, &p.Spec, created)
	if p.Spec.Hostname != "" {
		o.hostname, o.subdomain = p.Spec.Hostname, p.Spec.Subdomain
	}
	o.pod = &commandv1.Pod{
		Name: p.Name, Uid: o.uid, Ip: p.Status.PodIP, Node: p.Spec.NodeName, HostNetwork: p.Spec.HostNetwork,
		Phase: phaseOf(p), Containers: o.containers, QosClass: string(p.Status.QOSClass), Spec: encodeSpec(p),
		RuntimeClass: ptr.Deref(p.Spec.RuntimeClassName, ""),
	}
	o.state, o.defaultContainer = stateOf(isReady(o), false), p.Annotations[defaultContainerAnnotation]
	o.readTrafficAnnotations(p)
	o.privileged = p.Spec.HostPID || slices.ContainsFunc(p.Spec.Containers, func(c corev1.Container) bool {
		return c.SecurityContext != nil && ptr.Deref(c.SecurityContext.Privileged, false)
	})
	if hash := p.Annotations[corev1.MirrorPodAnnotationKey]; staticPodUID.MatchString(hash) {
		o.pod.Uid = hash
	}
	for _, ip := range p.Status.PodIPs {
		o.pod.Ips = append(o.pod.Ips, ip.IP)
	}
	// The address of a host-network pod is the machine's, which no namespace owns.
	if !p.Spec.HostNetwork {
		o.ips = parseAll(o.pod.GetIps(), netip.ParseAddr)
	}
	for _, c := range o.containers {
		o.pod.Sidecar = o.pod.GetSidecar() || c.GetName() == catalog.SidecarContainer
		c.Id = running[c.GetName()]
	}
}

func wasCreated(s corev1.ContainerStatus) bool {
	return s.State.Running != nil || s.State.Terminated != nil || s.LastTerminationState.Terminated != nil
}

func isReady(o *object) bool { return o.pod.GetPhase() == commandv1.PodPhase_POD_PHASE_UNSPECIFIED }

func phaseOf(p *corev1.Pod) commandv1.PodPhase {
	running := slices.ContainsFunc(p.Status.ContainerStatuses, func(s corev1.ContainerStatus) bool { return s.State.Running != nil })
	switch {
	case !running && p.Status.PodIP != "" && p.DeletionTimestamp == nil:
		// The sandbox keeps the network while containers crash or cannot start.
		return commandv1.PodPhase_POD_PHASE_UNREADY
	case !running:
		return commandv1.PodPhase_POD_PHASE_PENDING
	case p.DeletionTimestamp != nil:
		return commandv1.PodPhase_POD_PHASE_TERMINATING
	case slices.ContainsFunc(p.Status.Conditions, func(c corev1.PodCondition) bool {
		return c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue
	}):
		return commandv1.PodPhase_POD_PHASE_UNSPECIFIED
	}
	return commandv1.PodPhase_POD_PHASE_UNREADY
}

// servingContainers returns the regular containers and then the native sidecars.
func servingContainers(spec *corev1.PodSpec) []corev1.Container {
	out := slices.Clip(spec.Containers)
	for _, c := range spec.InitContainers {
		if c.RestartPolicy != nil && *c.RestartPolicy == corev1.ContainerRestartPolicyAlways {
			out = append(out, c)
		}
	}
	return out
}

func toContainers(spec *corev1.PodSpec) (out []*commandv1.Container) {
	for _, c := range servingContainers(spec) {
		container := &commandv1.Container{Name: c.Name}
		for _, p := range c.Ports {
			if p.Protocol != corev1.ProtocolSCTP {
				container.Ports = append(container.Ports, &commandv1.ContainerPort{
					Name: p.Name, Port: p.ContainerPort, Protocol: string(cmp.Or(p.Protocol, corev1.ProtocolTCP)),
				})
			}
		}
		out = append(out, container)
	}
	return out
}

// routedPortsAnnotation lists, separated by commas, the names or numbers of the TCP ports that
// stay on the routing path without an intercept.
const routedPortsAnnotation = kube.Group + "/routed-ports"

// maxRoutedPorts bounds the ports that an annotation can ask a node to route.
const maxRoutedPorts = 16

// parseRoutedPorts returns the valid entries, and describes the first that it has ignored.
func parseRoutedPorts(p *corev1.Pod) (ports []uint32, problem string) {
	named := map[string]uint64{}
	for _, c := range servingContainers(&p.Spec) {
		for _, port := range c.Ports {
			if cmp.Or(port.Protocol, corev1.ProtocolTCP) == corev1.ProtocolTCP {
				named[port.Name] = uint64(port.ContainerPort)
			}
		}
	}
	for entry := range strings.SplitSeq(p.Annotations[routedPortsAnnotation], ",") {
		entry = strings.TrimSpace(entry)
		number, err := strconv.ParseUint(entry, 10, 16)
		if err != nil {
			number = named[entry]
		}
		var cause string
		switch {
		case entry == "", slices.Contains(ports, uint32(number)):
		case number == 0:
			cause = "it is neither a port number nor the name of a TCP port"
		case len(ports) == maxRoutedPorts:
			cause = fmt.Sprintf("the limit is %d ports", maxRoutedPorts)
		default:
			ports = append(ports, uint32(number))
		}
		if cause != "" && problem == "" {
			problem = fmt.Sprintf("the entry %.32q of the annotation %s is ignored: %s", entry, routedPortsAnnotation, cause)
		}
	}
	return ports, problem
}

// encodeSpec returns a nodev1.PodSpec without its kind. Equal specs have equal encodings.
func encodeSpec(p *corev1.Pod) []byte {
	out := new(nodev1.PodSpec)
	out.RoutedPorts, out.RoutedPortsProblem = parseRoutedPorts(p)
	for _, c := range servingContainers(&p.Spec) {
		container := &nodev1.ContainerSpec{Name: c.Name}
		container.Probes = slices.DeleteFunc([]*nodev1.Probe{
			toProbe("startup", c.StartupProbe, c.Ports),
			toProbe("liveness", c.LivenessProbe, c.Ports),
			toProbe("readiness", c.ReadinessProbe, c.Ports),
		}, func(p *nodev1.Probe) bool { return p == nil })
		for _, m := range c.VolumeMounts {
			container.Volumes = append(container.Volumes, toVolumeMount(m, findVolume(&p.Spec, m.Name)))
		}
		out.Containers = append(out.Containers, container)
	}
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(out)
	if err != nil {
		return nil // invalid UTF-8; a pod without a spec gets no agent
	}
	return raw
}

// findVolume returns a volume of spec, or nil.
func findVolume(spec *corev1.PodSpec, name string) *corev1.Volume {
	for i := range spec.Volumes {
		if spec.Volumes[i].Name == name {
			return &spec.Volumes[i]
		}
	}
	return nil
}

func toVolumeMount(m corev1.VolumeMount, v *corev1.Volume) *nodev1.VolumeMount {
	out := &nodev1.VolumeMount{Path: mountPath(m)}
	var plugin string
	switch {
	case v == nil:
		return out
	case v.ConfigMap != nil:
		plugin = "configmap"
	case v.Secret != nil:
		plugin = "secret"
	case v.Projected != nil:
		plugin = "projected"
	case v.DownwardAPI != nil:
		plugin = "downward-api"
	case v.EmptyDir != nil:
		plugin = "empty-dir"
	default:
		out.HostPath = v.HostPath != nil
		return out
	}
	if m.SubPathExpr == "" { // which only the kubelet can expand
		out.KubeletDir, out.SubPath = "kubernetes.io~"+plugin+"/"+m.Name, m.SubPath
	}
	return out
}

// toProbe converts a probe. It returns nil if there is none or its port does not exist.
//
// Arguments, queries and headers often hold passwords, and the result is stored unencrypted. So it has
// only what tells a probe's requests from others.
func toProbe(purpose string, p *corev1.Probe, ports []corev1.ContainerPort) *nodev1.Probe {
	out := &nodev1.Probe{Purpose: purpose}
	switch {
	case p == nil:
		return nil
	case p.Exec != nil:
		out.Kind, out.Command = nodev1.Probe_KIND_EXEC, slices.Clone(p.Exec.Command[:min(1, len(p.Exec.Command))])
		for _, u := range kube.FindProbeURLs(p.Exec.Command) {
			out.Command = append(out.Command, u.String())
		}
		return out
	case p.TCPSocket != nil:
		out.Kind, out.Port = nodev1.Probe_KIND_TCP, portNumber(p.TCPSocket.Port, ports)
	case p.GRPC != nil:
		out.Kind, out.Port = nodev1.Probe_KIND_GRPC, p.GRPC.Port
		out.Path = ptr.Deref(p.GRPC.Service, "")
	case p.HTTPGet != nil:
		out.Kind, out.Port = nodev1.Probe_KIND_HTTP, portNumber(p.HTTPGet.Port, ports)
		path, _, _ := strings.Cut(p.HTTPGet.Path, "?")
		out.Path, out.Headers = "/"+strings.TrimPrefix(path, "/"), make(map[string]string)
		if p.HTTPGet.Scheme == corev1.URISchemeHTTPS {
			out.Kind = nodev1.Probe_KIND_HTTPS
		}
		for _, h := range slices.Backward(p.HTTPGet.HTTPHeaders) { // the first value wins
			if strings.EqualFold(h.Name, "user-agent") {
				out.Headers[h.Name] = h.Value
			}
		}
	}
	if out.GetPort() == 0 {
		return nil
	}
	return out
}

func portNumber(port intstr.IntOrString, ports []corev1.ContainerPort) int32 {
	for _, p := range ports {
		if port.Type == intstr.String && p.Name == port.StrVal {
			return p.ContainerPort
		}
	}
	return port.IntVal
}

// mountPath returns the clean, absolute path of m.
func mountPath(m corev1.VolumeMount) string { return path.Join("/", m.MountPath) }
