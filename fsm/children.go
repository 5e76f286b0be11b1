package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// An intercept may request additional ports (pod_ports). Agents handle one port per
// intercept, so each additional port becomes a child intercept. Children are
// created and deleted with their parent, reviewed by agents and hidden from the
// owner. They are named as in the upstream Telepresence manager.
//
// An intercept of a whole Service also has children for each port of the Service's other
// workloads.

// maxFamilyBytes bounds the total size of the specs of an intercept's children.
const maxFamilyBytes = 4 * maxSpecBytes

// familyID returns the ID of row's parent, or row's own ID if it has none.
func familyID(row *commandv1.InterceptRow) string { return cmp.Or(row.GetParent(), row.GetId()) }

// Family returns the intercept that row belongs to, followed by its children.
func (r *Root) Family(row *commandv1.InterceptRow) []*commandv1.InterceptRow {
	parent, ok := r.intercepts.get(familyID(row))
	if !ok {
		return []*commandv1.InterceptRow{row}
	}
	return append([]*commandv1.InterceptRow{parent}, r.childrenOf(parent)...)
}

// childrenOf returns an intercept's children in ID order.
func (r *Root) childrenOf(row *commandv1.InterceptRow) []*commandv1.InterceptRow {
	return slices.Collect(r.intercepts.byIndex(interceptsByParent, keyPart(row.GetId())))
}

func withoutChildren(rows iter.Seq[*commandv1.InterceptRow]) iter.Seq[*commandv1.InterceptRow] {
	return func(yield func(*commandv1.InterceptRow) bool) {
		for row := range rows {
			if row.GetParent() == "" && !yield(row) {
				return
			}
		}
	}
}

// planChildren validates an intercept's additional ports and returns the specs of
// its children.
func (t *tx) planChildren(
	session *commandv1.SessionRow, w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec,
) ([]*commandv1.InterceptSpec, *commandv1.Result) {
	if n := len(spec.GetPodPorts()); n*proto.Size(spec) > maxFamilyBytes {
		return nil, reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge,
			"the specs of %d additional ports would exceed %d bytes", n, maxFamilyBytes)
	}
	out, err := childSpecs(w, spec)
	if err != nil {
		return nil, withHint(invalid("%v", err),
			"specify a port name or number that the workload declares; append /UDP for a UDP port")
	}
	for _, child := range out {
		if _, taken := t.work.intercepts.get(InterceptID(session.GetId(), child.GetName())); taken {
			return nil, withHint(reject(commandv1.Code_CODE_ALREADY_EXISTS, ReasonInterceptExists,
				"Intercept named %q already exists", child.GetName()),
				"an additional port of this intercept needs that name; choose another intercept name")
		}
	}
	return out, nil
}

func (t *tx) putChildren(w *commandv1.WorkloadRow, parent *commandv1.InterceptRow, specs []*commandv1.InterceptSpec) {
	for _, spec := range specs {
		row := edit(parent)
		row.Id, row.Parent, row.Spec = InterceptID(parent.GetSessionId(), spec.GetName()), familyID(parent), spec
		row.CreateRevision, row.ModifyRevision = 0, 0
		row.PortName = portNameOf(w, spec)
		// The parent's lease and login cover its children.
		row.LeaseUntil, row.User = 0, ""
		t.putIntercept(row)
	}
}

// AllPorts is the port identifier that, together with no_default_port, selects
// every port of a container.
const AllPorts = "all"

// ResolveSpec returns a copy of spec with its ports in the form that
// PrepareIntercept returns. Additional ports become "<container port>:<local
// port>", followed by the protocol if it is not TCP or if all ports were requested.
// The error is usually a [*PortError].
func ResolveSpec(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) (*commandv1.InterceptSpec, error) {
	all := spec.GetNoDefaultPort() && spec.GetPortIdentifier() == AllPorts
	if all {
		spec = withAllPorts(w, spec)
	}
	if res := checkPodPorts(spec); res != nil {
		return nil, errors.New(res.GetMessage())
	}
	resolved, err := resolveSpec(w, spec)
	if err != nil {
		return nil, err
	}
	children, err := childSpecs(w, resolved)
	if err != nil {
		return nil, err
	}
	resolved = edit(resolved)
	resolved.PodPorts = nil
	for _, c := range children {
		text := fmt.Sprintf("%d:%d", c.GetContainerPort(), c.GetTargetPort())
		if all || c.GetProtocol() != protocolTCP {
			text += "/" + c.GetProtocol()
		}
		resolved.PodPorts = append(resolved.PodPorts, text)
	}
	return resolved, nil
}

// withAllPorts expands AllPorts in declaration order, mapping each port to the same
// local port. A container may have none.
func withAllPorts(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) *commandv1.InterceptSpec {
	ports := numberedPorts(w, spec.GetContainerName())
	ports = append(ports, undeclaredTargets(w, spec.GetContainerName())...)
	spec = edit(spec)
	spec.PortIdentifier, spec.PodPorts = "", nil
	if len(ports) == 0 {
		return spec
	}
	spec.ContainerPort, spec.Protocol = ports[0].port.GetPort(), protocolOf(ports[0].port)
	for _, p := range ports[1:] {
		spec.PodPorts = append(spec.PodPorts, fmt.Sprintf("%d:%[1]d/%s", p.port.GetPort(), protocolOf(p.port)))
	}
	return spec
}

// childSpecs returns a spec for each additional port.
func childSpecs(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) ([]*commandv1.InterceptSpec, error) {
	var out []*commandv1.InterceptSpec
	// Only after resolution can a name and a number be recognized as duplicates.
	taken := []portID{{number: spec.GetContainerPort(), protocol: cmp.Or(strings.ToUpper(spec.GetProtocol()), protocolTCP)}}
	for _, text := range spec.GetPodPorts() {
		p, err := parsePodPort(text)
		if err != nil {
			return nil, err
		}
		id := portID{number: p.source.number, protocol: p.source.protocol}
		if id.number == 0 {
			_, port, err := resolvePort(w, spec.GetContainerName(), p.source.name+"/"+p.source.protocol)
			if err != nil && spec.GetCarriers() {
				_, port, err = resolvePort(w, "", p.source.name+"/"+p.source.protocol)
			}
			if err != nil {
				return nil, err
			}
			id.number = port.GetPort()
		}
		if slices.Contains(taken, id) {
			return nil, fmt.Errorf("multiple port definitions using container port %d", id.number)
		}
		taken = append(taken, id)
		out = append(out, childSpec(spec, text, id, cmp.Or(p.target, id.number)))
	}
	return out, nil
}

// childSpec returns the spec that forwards one additional port to the local port
// target.
func childSpec(spec *commandv1.InterceptSpec, mapping string, port portID, target int32) *commandv1.InterceptSpec {
	child := edit(spec)
	number := strconv.Itoa(int(port.number))
	child.Name = spec.GetName() + "-" + number + "-" + strings.ToLower(port.protocol)
	child.Client = fmt.Sprintf("child %s %s %s", mapping, spec.GetName(), spec.GetClient())
	child.ContainerPort, child.Protocol, child.TargetPort = port.number, port.protocol, target
	child.PortIdentifier = number + "/" + port.protocol
	child.ServicePortName, child.ServicePort = "", 0
	child.PodPorts = nil
	child.NoDefaultPort, child.WholeService = false, false
	if options := spec.GetTelepresence(); options != nil {
		child.Telepresence = edit(options)
		child.Telepresence.LocalPorts, child.Telepresence.ExtraPorts = nil, nil
	}
	// Only the parent replaces the container.
	child.Replace = false
	return child
}
