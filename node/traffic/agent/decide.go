package agent

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"trivet/internal/existing"
	"trivet/internal/interceptmd"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
)

// Messages prescribed by the Telepresence contract.
const (
	noContainer     = "No match for container %q"
	conflictServed  = "Conflicts with the currently-served intercept %q"
	conflictWaiting = "Conflicts with the currently-waiting-to-be-served intercept %q"
)

// argsDescription holds the MechanismArgsDesc of a review, by protocol.
var argsDescription = map[steal.Protocol]string{steal.TCP: "all TCP connections", steal.UDP: "all UDP datagrams"}

// protocols maps protocol names in specs and workloads to those that can be
// intercepted.
var protocols = map[string]steal.Protocol{"": steal.TCP, workload.TCP: steal.TCP, workload.UDP: steal.UDP}

// served is an intercept that the pod serves or is about to serve.
type served struct {
	forward.Target
	// Waiting is set if the intercept still needs a review.
	Waiting bool
	// Away is set if the owner is a native client without a carrier to this node.
	Away bool
	// NotPaused explains why a replaced container keeps running.
	NotPaused error
}

// A rejection explains why the pod cannot serve a waiting intercept.
type rejection struct {
	Intercept, Message string
}

// A plan is the desired state derived from an intercept snapshot.
type plan struct {
	// Ports holds the intercepts that take a whole port.
	Ports map[forward.Port]served
	// Shared holds the filtered intercepts and wiretaps by ID.
	Shared map[string]shared
	// Answered holds the ports whose probes the node answers for a paused container.
	Answered map[forward.Port]bool
	// Rejections are sorted by intercept ID.
	Rejections []rejection
}

// armedPorts returns the ports whose traffic must be stolen.
func (p *plan) armedPorts() map[forward.Port]bool {
	ports := maps.Clone(p.Answered)
	for port, s := range p.Ports {
		if !s.Away {
			ports[port] = true
		}
	}
	for _, s := range p.Shared {
		ports[s.Port] = true
	}
	return ports
}

// rejectionError is a rejection message meant for the user.
type rejectionError string

func (v rejectionError) Error() string { return string(v) }

func rejectf(format string, args ...any) rejectionError {
	return rejectionError(fmt.Sprintf(format, args...))
}

// decide chooses the intercepts that pod serves. before holds the current choice,
// as intercept ID by port, which is kept where possible. Intercepts that are
// neither waiting nor active are ignored.
func decide(pod *workload.Pod, before map[forward.Port]string, snapshot []*manager.InterceptInfo) plan {
	p := plan{Ports: map[forward.Port]served{}, Shared: map[string]shared{}, Answered: map[forward.Port]bool{}}
	byPort := map[forward.Port][]served{}
	for _, info := range sortedByID(snapshot) {
		waiting := info.GetDisposition() == manager.InterceptDispositionType_WAITING
		if !waiting && info.GetDisposition() != manager.InterceptDispositionType_ACTIVE {
			continue
		}
		t, port, err := resolveTarget(pod, info)
		if t.Replace && waiting {
			if cause := probes.CheckReplace(findContainer(pod, t.Container)); cause != nil {
				err = rejectf("cannot replace container %q: %v; intercept it without --replace", t.Container, cause)
			}
		}
		switch s := (served{Target: t, Waiting: waiting}); {
		case err != nil:
		case sharesPort(info.GetSpec()):
			err = p.addShared(info.GetSpec(), port, s)
		default:
			byPort[port] = append(byPort[port], s)
		}
		if err != nil && waiting {
			p.Rejections = append(p.Rejections, rejection{info.GetId(), err.Error()})
		}
	}
	for port, candidates := range byPort {
		chosen := chooseIntercept(candidates, before[port])
		p.Ports[port] = chosen
		text := conflictServed
		if chosen.Waiting {
			text = conflictWaiting
		}
		for _, c := range candidates {
			if c.Waiting && c.Intercept != chosen.Intercept {
				p.Rejections = append(p.Rejections, rejection{c.Intercept, fmt.Sprintf(text, chosen.Intercept)})
			}
		}
	}
	slices.SortFunc(p.Rejections, func(a, b rejection) int { return cmp.Compare(a.Intercept, b.Intercept) })
	return p
}

// chooseIntercept prefers the intercept already served, then one that another pod
// has approved, then the first candidate.
func chooseIntercept(candidates []served, before string) served {
	for _, c := range candidates {
		if c.Intercept == before {
			return c
		}
	}
	for _, c := range candidates {
		if !c.Waiting {
			return c
		}
	}
	return candidates[0]
}

func sortedByID(list []*manager.InterceptInfo) []*manager.InterceptInfo {
	list = slices.Clone(list)
	slices.SortFunc(list, func(a, b *manager.InterceptInfo) int { return cmp.Compare(a.GetId(), b.GetId()) })
	return list
}

// resolveTarget maps an intercept to a port of pod and its target. Any error is a
// rejectionError.
func resolveTarget(pod *workload.Pod, info *manager.InterceptInfo) (forward.Target, forward.Port, error) {
	spec := info.GetSpec()
	protocol, known := protocols[strings.ToUpper(spec.GetProtocol())]
	switch {
	case pod.Refusal != "":
		return forward.Target{}, forward.Port{}, rejectf("pod %s cannot be intercepted: %s", pod.Name, pod.Refusal)
	case !known:
		return forward.Target{}, forward.Port{}, rejectf("unsupported protocol %s: must be TCP or UDP", spec.GetProtocol())
	case protocol == steal.UDP && pod.Net.Host:
		// This would slow down the host's other UDP sockets and could steal their
		// replies.
		return forward.Target{}, forward.Port{}, rejectf("cannot intercept UDP in host-network pod %s", pod.Name)
	}
	container, port, err := findPort(pod, info, protocol)
	if err != nil {
		return forward.Target{}, forward.Port{}, err
	}
	addr, err := targetAddr(spec)
	if err != nil {
		return forward.Target{}, forward.Port{}, err
	}
	mode, err := existing.FromMetadata(spec.GetMetadata())
	if err != nil {
		return forward.Target{}, forward.Port{}, rejectf("%v", err)
	}
	if spec.GetReplace() {
		mode = existing.Kill // they would hang
	}
	owner := info.GetClientSession().GetSessionId()
	if owner == "" {
		// Intercept IDs have the form SESSION:NAME.
		owner = strings.TrimSuffix(info.GetId(), ":"+spec.GetName())
	}
	return forward.Target{
		Intercept: info.GetId(), Client: owner, Container: container, Addr: addr, Replace: spec.GetReplace(),
		Existing: mode, Native: interceptmd.IsNative(spec), ProbeUserAgent: interceptmd.ProbeUserAgent(spec),
		Latency: time.Duration(max(spec.GetRoundtripLatency(), 0)), DialTimeout: time.Duration(max(spec.GetDialTimeout(), 0)),
	}, port, nil
}

// findPort returns the container name and port that an intercept selects. The port need
// not be declared. The container defaults to the one that declares it, or else the first.
func findPort(pod *workload.Pod, info *manager.InterceptInfo, protocol steal.Protocol) (string, forward.Port, error) {
	spec, portName := info.GetSpec(), interceptmd.PortName(info)
	number, container := spec.GetContainerPort(), spec.GetContainerName()
	var names []string
	var byName, byNumber string
	for _, c := range pod.Containers {
		names = append(names, c.Name)
		for _, p := range c.Ports {
			switch {
			case protocols[p.Protocol] != protocol || byName != "":
			case portName != "" && p.Name == portName:
				byName, number = c.Name, int32(p.Number)
			case int32(p.Number) == number:
				byNumber = cmp.Or(byNumber, c.Name)
			}
		}
	}
	switch {
	case len(names) == 0 || container != "" && !slices.Contains(names, container):
		return "", forward.Port{}, rejectf(noContainer, container)
	case number < 1 || number > 65535:
		return "", forward.Port{}, rejectf("container port %d is not between 1 and 65535", number)
	}
	return cmp.Or(container, byName, byNumber, names[0]), forward.Port{Number: uint16(number), Protocol: protocol}, nil
}

// targetAddr returns the address that the client should dial.
func targetAddr(spec *manager.InterceptSpec) (netip.AddrPort, error) {
	host := spec.GetTargetHost()
	if host == "localhost" {
		host = "127.0.0.1"
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return netip.AddrPort{}, rejectf("target host %q is not an IP address", spec.GetTargetHost())
	}
	port := spec.GetTargetPort()
	if port < 1 || port > 65535 {
		return netip.AddrPort{}, rejectf("target port %d is not between 1 and 65535", port)
	}
	return netip.AddrPortFrom(ip.Unmap().WithZone(""), uint16(port)), nil
}
