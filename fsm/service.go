package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

// An exposedPort is a container port and the Service port that leads to it, if any.
type exposedPort struct {
	service *commandv1.Service
	public  *commandv1.ServicePort
	target  containerPort
}

func (p exposedPort) identifier() string {
	port := cmp.Or(p.public.GetName(), strconv.Itoa(int(p.public.GetPort())))
	return fmt.Sprintf("%s/%s (svc/%s)", port, p.public.GetProtocol(), p.service.GetName())
}

// destination returns the number and protocol of the container port.
func (p exposedPort) destination() portID {
	return portID{number: p.target.port.GetPort(), protocol: p.public.GetProtocol()}
}

func (p exposedPort) leadsTo(port *commandv1.ContainerPort) bool {
	return p.destination() == numberOf(port)
}

// exposedPorts returns the ports of one Service, or of all if service is empty. A target that
// names no container port is zero.
func exposedPorts(w *commandv1.WorkloadRow, service string) (out []exposedPort) {
	declared := declaredPorts(w, "")
	for _, s := range w.GetKubernetes().GetServices() {
		if service != "" && s.GetName() != service {
			continue
		}
		for _, public := range s.GetPorts() {
			id, err := parsePortID(public.GetTarget() + "/" + public.GetProtocol())
			if err != nil {
				continue // SCTP
			}
			p := exposedPort{service: s, public: public}
			if i := slices.IndexFunc(declared, func(c containerPort) bool { return id.matches(c.port) }); i >= 0 {
				p.target = declared[i]
			} else if id.number != 0 {
				p.target.port = &commandv1.ContainerPort{Port: id.number, Protocol: id.protocol}
			}
			out = append(out, p)
		}
	}
	return out
}

// undeclaredTargets returns the ports to which Services lead although no container declares
// them. As in Telepresence, they belong to the first container.
func undeclaredTargets(w *commandv1.WorkloadRow, container string) (out []containerPort) {
	containers := w.GetKubernetes().GetContainers()
	if len(containers) == 0 || containers[0].GetName() != container {
		return nil
	}
	seen := make(map[portID]bool)
	for _, p := range exposedPorts(w, "") {
		undeclared := p.target.port != nil && p.target.container == ""
		if undeclared && !seen[p.destination()] {
			seen[p.destination()] = true
			out = append(out, containerPort{container, p.target.port})
		}
	}
	return out
}

// A ListedPort is a container port and a Service port that leads to it.
type ListedPort struct {
	// Container is empty if no container declares the port.
	Container string
	Port      *commandv1.ContainerPort
	// Service and ServicePort are nil if no Service exposes the port.
	Service     *commandv1.Service
	ServicePort *commandv1.ServicePort
}

// ListPorts returns the ports that a workload's Services expose, and then the other
// declared ports.
func ListPorts(w *commandv1.WorkloadRow) (out []ListedPort) {
	exposed := make(map[portID]bool)
	for _, p := range exposedPorts(w, "") {
		exposed[p.destination()] = true
		if p.target.port != nil {
			out = append(out, ListedPort{p.target.container, p.target.port, p.service, p.public})
		}
	}
	for _, p := range numberedPorts(w, "") {
		if !exposed[numberOf(p.port)] {
			out = append(out, ListedPort{Container: p.container, Port: p.port})
		}
	}
	return out
}

// resolveWithServices is resolveSpec for a Kubernetes workload.
func resolveWithServices(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec, identifier string) (*commandv1.InterceptSpec, error) {
	p, err := resolveExposedPort(w, spec, identifier)
	if err != nil {
		return nil, err
	}
	out := withPort(spec, p.target)
	out.ServiceName, out.ServiceUid, out.ServiceIps = p.service.GetName(), p.service.GetUid(), p.service.GetIps()
	out.ServicePortName, out.ServicePort = p.public.GetName(), p.public.GetPort()
	out.PodPorts = nil
	for _, text := range spec.GetPodPorts() {
		extra, err := parsePodPort(text)
		if err != nil {
			return nil, err
		}
		id := extra.source
		if p, err = resolveExposedPort(w, spec, cmp.Or(id.name, strconv.Itoa(int(id.number)))+"/"+id.protocol); err != nil {
			return nil, err
		}
		number := p.target.port.GetPort()
		out.PodPorts = append(out.PodPorts, fmt.Sprintf("%d:%d/%s", number, cmp.Or(extra.target, number), id.protocol))
	}
	return out, nil
}

// resolveExposedPort matches identifier with the ports of Services first and of containers
// second, as Telepresence does. If spec names a Service, that Service must expose the port.
func resolveExposedPort(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec, identifier string) (exposedPort, error) {
	id, err := parsePortID(identifier)
	if err != nil {
		return exposedPort{}, err
	}
	workload, exposed := workloadKind.key(w), exposedPorts(w, spec.GetServiceName())
	if spec.GetServiceName() != "" && len(exposed) == 0 && !hasService(w, spec.GetServiceName()) {
		return exposedPort{}, fmt.Errorf("no Service %q selects workload %s", spec.GetServiceName(), workload)
	}
	switch found := matchServicePorts(exposed, id); {
	case len(found) > 1:
		return exposedPort{}, &PortError{
			Identifier: identifier,
			Workload:   workload,
			Matches:    identifiers(found),
			Ports:      identifiers(exposed),
		}
	case len(found) == 1 && found[0].target.port == nil:
		return exposedPort{}, fmt.Errorf("port %s targets %q, which no container of workload %s declares",
			found[0].identifier(), found[0].public.GetTarget(), workload)
	case len(found) == 1:
		return found[0], nil
	}
	container, port, err := resolvePort(w, spec.GetContainerName(), identifier)
	if i := slices.IndexFunc(exposed, func(p exposedPort) bool { return p.leadsTo(port) }); err == nil && i >= 0 {
		return exposed[i], nil
	}
	if spec.GetServiceName() != "" && len(exposed) > 0 {
		return exposedPort{}, &PortError{Identifier: identifier, Workload: workload, Ports: identifiers(exposed)}
	}
	if e, ok := errors.AsType[*PortError](err); ok {
		// The error lists the ports of Services too, since either kind would do.
		e.Ports = slices.Concat(identifiers(exposed), e.Ports)
	}
	return exposedPort{target: containerPort{container, port}}, err
}

func hasService(workload *commandv1.WorkloadRow, name string) bool {
	return slices.ContainsFunc(workload.GetKubernetes().GetServices(), func(s *commandv1.Service) bool { return s.GetName() == name })
}

// matchServicePorts returns the ports that match id, one for each target. Ports without a
// target count only if there is no other.
func matchServicePorts(exposed []exposedPort, id portID) []exposedPort {
	var found, dangling []exposedPort
	seen := make(map[portID]bool)
	for _, p := range exposed {
		switch {
		case !id.matches(&commandv1.ContainerPort{Name: p.public.GetName(), Port: p.public.GetPort(), Protocol: p.public.GetProtocol()}):
			continue
		case p.target.port == nil:
			dangling = []exposedPort{p}
		case !seen[p.destination()]:
			seen[p.destination()] = true
			found = append(found, p)
		}
	}
	if len(found) == 0 {
		return dangling
	}
	return found
}

// portNameOf returns the name by which a resolved spec or its Service refers to a port
// of a Kubernetes workload, or "". Each pod may give that name another number.
func portNameOf(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) string {
	if w.GetKubernetes() == nil {
		return ""
	}
	port := &commandv1.ContainerPort{Port: spec.GetContainerPort(), Protocol: spec.GetProtocol()}
	for _, p := range exposedPorts(w, spec.GetServiceName()) {
		if p.leadsTo(port) && (spec.GetServicePort() == 0 || spec.GetServicePort() == p.public.GetPort()) {
			id, _ := parsePortID(p.public.GetTarget()) // exposedPorts has checked it
			return id.name
		}
	}
	name, _, _ := strings.Cut(spec.GetPortIdentifier(), "/")
	if slices.ContainsFunc(sortedPorts(w, ""), func(p containerPort) bool { return p.port.GetName() == name }) {
		return name
	}
	return ""
}

// ForwardedPort returns the container port, a name or a number, for a port-forward to a
// TCP port of the workload. As in kubectl, a number is a Service's port only if service is set.
func ForwardedPort(w *commandv1.WorkloadRow, service, port string) (string, error) {
	if w.GetKubernetes() == nil {
		return port, nil
	}
	identifier := port + "/" + protocolTCP
	if _, _, err := resolvePort(w, "", identifier); err == nil && service == "" {
		return port, nil
	}
	p, err := resolveExposedPort(w, &commandv1.InterceptSpec{ServiceName: service}, identifier)
	return cmp.Or(p.public.GetTarget(), port), err
}
