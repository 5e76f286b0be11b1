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

// Protocols of a port.
const (
	protocolTCP = "TCP"
	protocolUDP = "UDP"
)

// A PortError reports a port identifier that does not match exactly one port of a
// workload.
type PortError struct {
	Identifier string
	// Workload is "<namespace>/<name>".
	Workload string
	// Matches lists the identifiers of the matching ports, and Ports the identifiers of all ports.
	Matches, Ports []string
}

// Error describes the problem and lists the valid identifiers.
func (e *PortError) Error() string {
	switch {
	case len(e.Ports) == 0:
		return fmt.Sprintf("workload %s declares no port: pass a number", e.Workload)
	case e.Identifier == "":
		return fmt.Sprintf("workload %s has several ports: pass one of %s",
			e.Workload, strings.Join(e.Ports, ", "))
	case len(e.Matches) == 0:
		return fmt.Sprintf("workload %s has no port %q: pass one of %s",
			e.Workload, e.Identifier, strings.Join(e.Ports, ", "))
	}
	return fmt.Sprintf("port %q of workload %s is ambiguous: pass one of %s",
		e.Identifier, e.Workload, strings.Join(e.Matches, ", "))
}

type containerPort struct {
	container string
	port      *commandv1.ContainerPort
}

func (p containerPort) identifier() string {
	return cmp.Or(p.port.GetName(), strconv.Itoa(int(p.port.GetPort()))) + "/" + protocolOf(p.port)
}

func protocolOf(p *commandv1.ContainerPort) string {
	return cmp.Or(strings.ToUpper(p.GetProtocol()), protocolTCP)
}

// compare orders ports by their containers, then by their numbers.
func (p containerPort) compare(o containerPort) int {
	return cmp.Or(cmp.Compare(p.container, o.container),
		cmp.Compare(p.port.GetPort(), o.port.GetPort()),
		cmp.Compare(protocolOf(p.port), protocolOf(o.port)),
		cmp.Compare(p.port.GetName(), o.port.GetName()))
}

func numberOf(p *commandv1.ContainerPort) portID {
	return portID{number: p.GetPort(), protocol: protocolOf(p)}
}

// declaredPorts returns the distinct ports of a container, or of all if it is empty, in the
// order of their declaration. w may be nil.
func declaredPorts(w *commandv1.WorkloadRow, container string) (out []containerPort) {
	type key struct {
		container string
		portID
	}
	// Outside Kubernetes, each pod repeats the containers.
	seen := make(map[key]bool)
	for c := range containersOf(w) {
		for _, p := range c.GetPorts() {
			k := key{c.GetName(), portID{p.GetName(), p.GetPort(), protocolOf(p)}}
			if !seen[k] && (container == "" || container == c.GetName()) {
				seen[k] = true
				out = append(out, containerPort{c.GetName(), p})
			}
		}
	}
	return out
}

// sortedPorts is like declaredPorts, but in an order that does not depend on the order of the pods.
func sortedPorts(w *commandv1.WorkloadRow, container string) []containerPort {
	return slices.SortedFunc(slices.Values(declaredPorts(w, container)), containerPort.compare)
}

// numberedPorts is like declaredPorts, but has only the first port with each number and protocol.
func numberedPorts(w *commandv1.WorkloadRow, container string) (out []containerPort) {
	seen := make(map[portID]bool)
	for _, p := range declaredPorts(w, container) {
		if id := numberOf(p.port); !seen[id] {
			seen[id] = true
			out = append(out, p)
		}
	}
	return out
}

// resolvePort returns the container and port that identifier refers to. An
// identifier is a name or number, optionally followed by /TCP or /UDP, and must
// match exactly one port; the empty identifier matches all of them. A number
// need not be declared. The error is usually a
// [*PortError].
func resolvePort(w *commandv1.WorkloadRow, container, identifier string) (string, *commandv1.ContainerPort, error) {
	if w == nil {
		return "", nil, errors.New("unknown workload")
	}
	id, err := parsePortID(identifier)
	if err != nil {
		return "", nil, err
	}
	var found []containerPort
	for _, p := range sortedPorts(w, container) {
		if id.matches(p.port) {
			found = append(found, p)
		}
	}
	switch {
	case len(found) == 1:
		return found[0].container, found[0].port, nil
	case id.number != 0 && len(found) == 0:
		return container, &commandv1.ContainerPort{Port: id.number, Protocol: cmp.Or(id.protocol, protocolTCP)}, nil
	}
	return "", nil, &PortError{
		Identifier: identifier, Workload: workloadKind.key(w),
		Matches: identifiers(found), Ports: identifiers(sortedPorts(w, container)),
	}
}

func identifiers[P interface{ identifier() string }](ports []P) (out []string) {
	for _, p := range ports {
		out = append(out, p.identifier())
	}
	return out
}

// portID is a parsed port identifier. All parts may be empty.
type portID struct {
	name     string
	number   int32
	protocol string
}

func parsePortID(s string) (portID, error) {
	var id portID
	text, protocol, ok := strings.Cut(s, "/")
	if ok {
		id.protocol = strings.ToUpper(protocol)
		if id.protocol != protocolTCP && id.protocol != protocolUDP {
			return id, fmt.Errorf("port %q: protocol must be TCP or UDP", s)
		}
		if text == "" {
			return id, fmt.Errorf("port %q has neither name nor number", s)
		}
	}
	if text == "" || strings.Trim(text, "0123456789") != "" {
		id.name = text
		return id, nil
	}
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil || n == 0 {
		return id, fmt.Errorf("port %q is not between 1 and 65535", s)
	}
	id.number = int32(n)
	return id, nil
}

func (id portID) matches(p *commandv1.ContainerPort) bool {
	return (id.protocol == "" || id.protocol == protocolOf(p)) &&
		(id.number == 0 || id.number == p.GetPort()) &&
		(id.name == "" || id.name == p.GetName())
}

// podPort is one entry of InterceptSpec.pod_ports, PORT[:number][/protocol].
type podPort struct {
	source portID
	target int32 // 0 when the source is a name and no target was given
}

func parsePodPort(s string) (podPort, error) {
	text, protocol, hasProtocol := strings.Cut(s, "/")
	source, target, hasTarget := strings.Cut(text, ":")
	if hasProtocol {
		source += "/" + protocol
	}
	id, err := parsePortID(source)
	switch {
	case err != nil:
		return podPort{}, fmt.Errorf("pod %w", err)
	case id == portID{}:
		return podPort{}, fmt.Errorf("pod port %q has neither name nor number", s)
	}
	id.protocol = cmp.Or(id.protocol, protocolTCP)
	p := podPort{source: id, target: id.number}
	if hasTarget {
		n, err := strconv.ParseUint(target, 10, 16)
		if err != nil || n == 0 {
			return podPort{}, fmt.Errorf("pod port %q: target is not between 1 and 65535", s)
		}
		p.target = int32(n)
	}
	return p, nil
}

// checkPodPorts rejects duplicate ports, with the messages that the Telepresence
// contract prescribes.
func checkPodPorts(spec *commandv1.InterceptSpec) *commandv1.Result {
	sources, targets := map[portID]bool{}, map[portID]bool{}
	for _, text := range spec.GetPodPorts() {
		p, err := parsePodPort(text)
		if err != nil {
			return invalid("%v", err)
		}
		target := portID{number: p.target, protocol: p.source.protocol}
		switch {
		case p.target != 0 && targets[target]:
			return invalid("multiple port definitions targeting %d", p.target)
		case sources[p.source]:
			return invalid("multiple port definitions using container port %s",
				cmp.Or(p.source.name, strconv.Itoa(int(p.source.number))))
		}
		sources[p.source], targets[target] = true, true
	}
	return nil
}

// resolveSpec returns spec with missing port details filled in from the workload, if
// there is one. It does not modify spec.
func resolveSpec(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) (*commandv1.InterceptSpec, error) {
	portless := spec.GetNoDefaultPort() && spec.GetPortIdentifier() == "" && spec.GetContainerPort() == 0
	if w == nil || portless {
		return spec, nil
	}
	resolved, err := resolveMainPort(w, spec)
	if container := spec.GetContainerName(); err != nil && container != "" && spec.GetCarriers() {
		// The user may want the environment of one container and the port of another.
		spec = edit(spec)
		spec.ContainerName = ""
		if resolved, err = resolveMainPort(w, spec); err == nil {
			resolved.ContainerName = container
		}
	}
	return resolved, err
}

func resolveMainPort(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) (*commandv1.InterceptSpec, error) {
	if number := spec.GetContainerPort(); number != 0 {
		for _, p := range sortedPorts(w, spec.GetContainerName()) {
			if p.port.GetPort() == number && (spec.GetProtocol() == "" ||
				strings.EqualFold(spec.GetProtocol(), protocolOf(p.port))) {
				return withPort(spec, p), nil
			}
		}
		return spec, nil // a container may listen on a port that it does not declare
	}
	resolved, err := resolveIdentifier(w, spec, spec.GetPortIdentifier())
	if err != nil && spec.GetPortIdentifier() == "" && spec.GetTryTargetPort() && mayHavePort(w, spec.GetTargetPort()) {
		// The workload has no default port, so try the one with the number of the local port.
		return resolveIdentifier(w, spec, strconv.Itoa(int(spec.GetTargetPort())))
	}
	if err != nil && spec.GetPortIdentifier() == "" && spec.GetCatch() != nil {
		if identifier := findHTTPPort(w, spec.GetServiceName()); identifier != "" {
			return resolveIdentifier(w, spec, identifier)
		}
	}
	return resolved, err
}

// findHTTPPort returns the identifier of the workload's only TCP port, or else of the only one
// whose name says that it serves HTTP. It returns "" if there is neither. service, if set,
// must expose the port.
func findHTTPPort(w *commandv1.WorkloadRow, service string) string {
	// Several Services may lead to one port, so these are by the number of the container's port.
	tcp, http := map[int32]bool{}, map[int32]bool{}
	var firstTCP, firstHTTP string
	for _, p := range ListPorts(w) {
		otherService := service != "" && p.Service.GetName() != service
		if otherService || protocolOf(p.Port) != protocolTCP {
			continue
		}
		number := p.Port.GetPort()
		identifier := strconv.Itoa(int(cmp.Or(p.ServicePort.GetPort(), number))) + "/" + protocolTCP
		tcp[number], firstTCP = true, cmp.Or(firstTCP, identifier)
		if isHTTPName(cmp.Or(p.ServicePort.GetName(), p.Port.GetName())) {
			http[number], firstHTTP = true, cmp.Or(firstHTTP, identifier)
		}
	}
	switch {
	case len(tcp) == 1:
		return firstTCP
	case len(http) == 1:
		return firstHTTP
	}
	return ""
}

// isHTTPName reports whether a port's name has the form PROTOCOL[-SUFFIX] that service meshes
// use, for plain HTTP or gRPC, and does not name a port for operators.
func isHTTPName(name string) bool {
	protocol, suffix, _ := strings.Cut(name, "-")
	return slices.Contains([]string{"http", "http2", "h2c", "grpc", "web"}, protocol) &&
		!slices.Contains([]string{"metrics", "monitoring", "health", "admin", "debug", "envoy-prom"}, suffix) // the last is Istio's
}

// otherProtocols are the names of ports that certainly do not serve plain HTTP. "tcp" is not
// among them, because users of service meshes give that name to HTTP ports too.
var otherProtocols = strings.Fields(`amqp amqps cql dns grpcs https kafka kubernetes.io/wss ldap memcache memcached mongo mongodb mqtt
	mssql mysql nats postgres postgresql redis sftp smtp ssh tls`)

// findOtherProtocol returns the protocol of spec's port if that is known not to be plain HTTP.
func findOtherProtocol(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) (protocol string) {
	if strings.EqualFold(spec.GetProtocol(), protocolUDP) {
		return protocolUDP
	}
	for _, p := range ListPorts(w) {
		if numberOf(p.Port) != (portID{number: spec.GetContainerPort(), protocol: protocolTCP}) {
			continue
		}
		name := cmp.Or(p.ServicePort.GetAppProtocol(), p.Port.GetName(), p.ServicePort.GetName())
		name = strings.TrimPrefix(strings.ToLower(name), "tcp-")
		// A load balancer may end the TLS that the name of a Service's port refers to.
		offloaded := p.ServicePort.GetAppProtocol()+p.Port.GetName() == "" && slices.Contains([]string{"https", "grpcs", "tls"}, name)
		if isHTTPName(name) {
			return ""
		} else if slices.Contains(otherProtocols, name) && !offloaded {
			protocol = name
		}
	}
	return protocol
}

// checkKeyedPorts refuses a key for a port on which no request can carry one. Other filters are
// not checked, so that they can serve a port with a misleading name.
func checkKeyedPorts(w *commandv1.WorkloadRow, specs []*commandv1.InterceptSpec) *commandv1.Result {
	for _, spec := range specs {
		if !hasKey(spec) || spec.GetCatch() != nil {
			continue
		}
		if protocol := findOtherProtocol(w, spec); protocol != "" {
			return withHint(invalid("port %d of workload %s is for %s, not plain HTTP, so your requests cannot be told from others",
				spec.GetContainerPort(), spec.GetWorkload(), protocol), "add --all to take the traffic of all callers")
		}
	}
	return nil
}

// mayHavePort reports whether the workload has a Service or container port with the number,
// or declares no ports.
func mayHavePort(w *commandv1.WorkloadRow, number int32) bool {
	ports := ListPorts(w)
	return len(ports) == 0 || slices.ContainsFunc(ports, func(p ListedPort) bool {
		return p.Port.GetPort() == number || p.ServicePort.GetPort() == number
	})
}

func resolveIdentifier(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec, identifier string) (*commandv1.InterceptSpec, error) {
	if identifier != "" && spec.GetProtocol() != "" && !strings.Contains(identifier, "/") {
		identifier += "/" + spec.GetProtocol()
	}
	// "telepresence replace", which has no default port, names the ports of a container.
	if w.GetKubernetes() != nil && !spec.GetNoDefaultPort() {
		return resolveWithServices(w, spec, identifier)
	}
	container, port, err := resolvePort(w, spec.GetContainerName(), identifier)
	if err != nil {
		return nil, err
	}
	return withPort(spec, containerPort{container, port}), nil
}

func withPort(spec *commandv1.InterceptSpec, p containerPort) *commandv1.InterceptSpec {
	spec = edit(spec)
	spec.ContainerPort = p.port.GetPort()
	spec.ContainerName = cmp.Or(spec.GetContainerName(), p.container)
	if spec.GetServiceUid() == "" {
		spec.ServicePortName = cmp.Or(spec.GetServicePortName(), p.port.GetName())
	}
	spec.Protocol = cmp.Or(spec.GetProtocol(), protocolOf(p.port))
	return spec
}
