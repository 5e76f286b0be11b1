package fsm

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"trivet/internal/http/httpfilter"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Conflict describes an existing intercept that blocks a new one.
type Conflict struct {
	// With is the existing intercept. It must not be modified.
	With *commandv1.InterceptRow
	// Port is the contested port, as "<number or name>/<protocol>".
	Port string
	// Cause explains the conflict in one clause.
	Cause string

	// parent is With or, for an additional port, the intercept that it belongs to.
	parent *commandv1.InterceptRow
	// stopName selects parent in "trivet stop".
	stopName string
}

// Displaceable reports whether the existing intercept's owner is away, so that
// force can displace it.
func (c *Conflict) Displaceable() bool {
	return c.With.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_AWAY
}

// abandonedBy reports whether the existing intercept is a leftover of the same
// user's earlier session, as after a client was killed. The names must match,
// because a different intercept may belong to the user's other, sleeping laptop.
// Clients without certificates can claim any name and never qualify.
func (c *Conflict) abandonedBy(session *commandv1.SessionRow, spec *commandv1.InterceptSpec) bool {
	return c.Displaceable() && c.parent.GetSpec().GetName() == spec.GetName() &&
		session.GetIdentity() != "" && c.With.GetIdentity() == session.GetIdentity() &&
		!session.GetUpstream() && !c.With.GetUpstream()
}

// upstreamAwayMinutes is how long the intercept of an absent upstream client keeps its
// claim. Such clients exit when their server dies, and their colleagues cannot force.
const upstreamAwayMinutes = 3

// carrierAwaySeconds is the same for a client that uses carriers. It matches the time for
// which a node keeps the connections of an absent client.
const carrierAwaySeconds = 30

// lapsed reports whether the existing intercept yields to one of session at the time now.
func (c *Conflict) lapsed(session *commandv1.SessionRow, now int64) bool {
	if !c.Displaceable() {
		return false
	}
	away := now - c.With.GetAwaySince()
	if c.With.GetUpstream() {
		return away >= upstreamAwayMinutes*60*1e9
	}
	return c.With.GetSpec().GetCarriers() && !session.GetUpstream() && away >= carrierAwaySeconds*1e9
}

// Message describes the conflict in one line.
func (c *Conflict) Message() string {
	return fmt.Sprintf("conflicts with intercept %q of client %q on port %s: %s",
		c.With.GetId(), OwnerName(c.With), c.Port, c.Cause)
}

// Hint suggests how to resolve the conflict.
func (c *Conflict) Hint() string {
	if c.Displaceable() && c.With.GetUpstream() {
		return fmt.Sprintf("its owner is away: retry in %d minutes, or with --force in trivet's own client", upstreamAwayMinutes)
	}
	if c.Displaceable() && c.With.GetSpec().GetCarriers() {
		return fmt.Sprintf("its owner is away: retry in %d seconds, or with --force", carrierAwaySeconds)
	}
	if c.Displaceable() {
		return "its owner is away: retry with force to displace it"
	}
	return "add a header or path filter that distinguishes the two, or ask " +
		strconv.Quote(OwnerName(c.With)) + " to remove it"
}

func (c *Conflict) result() *commandv1.Result {
	return withHint(reject(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonInterceptConflict,
		"%s", c.Message()), "%s", c.Hint())
}

// resultFor is like result, with a hint for the user who requested spec.
func (c *Conflict) resultFor(session *commandv1.SessionRow, spec *commandv1.InterceptSpec) *commandv1.Result {
	return withHint(c.result(), "%s", c.HintFor(session, spec))
}

// HintFor is like Hint for the user who requested spec.
func (c *Conflict) HintFor(session *commandv1.SessionRow, spec *commandv1.InterceptSpec) string {
	owner := OwnerName(c.With)
	own := session.GetIdentity() != "" && c.With.GetIdentity() == session.GetIdentity()
	switch {
	case c.Displaceable():
		return c.Hint()
	case own && session.GetUpstream():
		return fmt.Sprintf("it is your own: run `telepresence leave %s` where you created it", c.parent.GetSpec().GetName())
	case own:
		return fmt.Sprintf("it is your own: stop the other command, or run `trivet stop %s`", c.stopName)
	case spec.GetReplace() || c.With.GetSpec().GetReplace():
		return fmt.Sprintf("ask %q to remove it", owner)
	case hasKey(spec) && !hasFilter(c.With.GetSpec()):
		return fmt.Sprintf("ask %q to remove it, or to take only their own requests so that you can share the port", owner)
	case spec.GetCarriers() && !hasFilter(spec) && hasFilter(c.With.GetSpec()):
		return fmt.Sprintf("leave out --all to take only your own requests, or ask %q to remove it", owner)
	case !hasFilter(c.With.GetSpec()):
		return fmt.Sprintf("ask %q to remove it; to share the port, "+
			"both intercepts must take only some requests, as trivet does without --all", owner)
	default:
		return fmt.Sprintf("use a filter that distinguishes the two, such as a header of your own, or ask %q to remove it", owner)
	}
}

// ClaimsTraffic reports whether an intercept with disposition d reserves its
// traffic. No two such intercepts conflict.
func ClaimsTraffic(d commandv1.Disposition) bool {
	return d == commandv1.Disposition_DISPOSITION_ACTIVE ||
		d == commandv1.Disposition_DISPOSITION_WAITING ||
		d == commandv1.Disposition_DISPOSITION_NO_AGENT
}

// CheckConflict returns the first conflict, in ID order, that would make
// CreateIntercept fail without force, or nil. It ignores the session's own
// intercept of the same name and any that the same user abandoned or that have
// lapsed by now, in Unix nanoseconds.
func (r *Root) CheckConflict(spec *commandv1.InterceptSpec, sessionID string, now int64) *Conflict {
	w, _ := r.Workload(spec.GetNamespace(), spec.GetWorkload())
	if resolved, err := resolveSpec(w, spec); err == nil {
		spec = resolved
	}
	session, _ := r.Session(sessionID)
	for _, c := range r.conflicts(spec, InterceptID(sessionID, spec.GetName())) {
		if !c.abandonedBy(session, spec) && !c.lapsed(session, now) {
			return c
		}
	}
	return nil
}

// conflictOf returns row's first conflict outside its own family, or nil.
func (r *Root) conflictOf(row *commandv1.InterceptRow) *Conflict {
	return cmp.Or(r.conflicts(row.GetSpec(), familyID(row))...)
}

// conflicts returns the conflicts of spec in ID order, ignoring the family self.
func (r *Root) conflicts(spec *commandv1.InterceptSpec, self string) []*Conflict {
	if spec.GetWiretap() {
		return nil
	}
	w, _ := r.Workload(spec.GetNamespace(), spec.GetWorkload())
	requested := r.newClaim(w, spec)
	var out []*Conflict
	for row := range r.InterceptsFor(spec.GetNamespace(), spec.GetWorkload()) {
		if familyID(row) == self || !ClaimsTraffic(row.GetDisposition()) || row.GetSpec().GetWiretap() {
			continue
		}
		if port, cause := requested.conflictWith(r.newClaim(w, row.GetSpec())); cause != "" {
			parent, _ := r.Intercept(familyID(row))
			out = append(out, &Conflict{With: row, Port: port, Cause: cause, parent: parent, stopName: r.stopName(parent)})
		}
	}
	return out
}

// stopName returns the name of row, or its ID if the name would also select another intercept
// that its owner has of the workload.
func (r *Root) stopName(row *commandv1.InterceptRow) string {
	spec := row.GetSpec()
	for o := range r.InterceptsFor(spec.GetNamespace(), spec.GetWorkload()) {
		sharesName := o.GetSpec().GetName() == spec.GetName() || spec.GetName() == spec.GetWorkload()
		if sharesName && familyID(o) != row.GetId() && o.GetIdentity() == row.GetIdentity() {
			return row.GetId()
		}
	}
	return spec.GetName()
}

// A claim is the traffic that an intercept reserves.
type claim struct {
	spec   *commandv1.InterceptSpec
	ports  []portID
	filter httpfilter.Shape
}

func (r *Root) newClaim(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) claim {
	return claim{spec: spec, ports: claimedPorts(w, spec), filter: r.filterOf(spec)}
}

func (r *Root) filterOf(spec *commandv1.InterceptSpec) httpfilter.Shape {
	if r.commandVersion < 2 {
		return httpfilter.ShapeOfVersion1(spec.GetHeaderFilters(), spec.GetPathFilters())
	}
	return httpfilter.ShapeOf(spec.GetHeaderFilters(), spec.GetPathFilters())
}

func hasFilter(spec *commandv1.InterceptSpec) bool {
	return len(spec.GetHeaderFilters())+len(spec.GetPathFilters()) > 0
}

func hasKey(spec *commandv1.InterceptSpec) bool {
	return spec.GetHeaderFilters()[httpfilter.KeyHeader] != ""
}

// queueMessages is the pseudo-port that a filter without a port claims: the messages for which the
// application asks /consume-here.
var queueMessages = portID{name: "messages", protocol: "queue"}

// claimedPorts returns the container ports that spec requests. An unresolved port
// is represented by its identifier, and an empty identifier matches any port.
func claimedPorts(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) []portID {
	var out []portID
	protocol := cmp.Or(strings.ToUpper(spec.GetProtocol()), protocolTCP)
	switch id, err := parsePortID(spec.GetPortIdentifier()); {
	case spec.GetContainerPort() != 0:
		out = append(out, portID{number: spec.GetContainerPort(), protocol: protocol})
	case spec.GetNoDefaultPort() && spec.GetPortIdentifier() == "":
		// The intercept has only the pod ports below, if any.
		if len(spec.GetPodPorts()) == 0 && hasFilter(spec) {
			out = append(out, queueMessages)
		}
	case err != nil:
		out = append(out, portID{name: spec.GetPortIdentifier(), protocol: protocol})
	default:
		if resolved, err := resolveSpec(w, spec); w != nil && err == nil {
			id = portID{number: resolved.GetContainerPort(), protocol: resolved.GetProtocol()}
		}
		id.protocol = cmp.Or(strings.ToUpper(id.protocol), protocol)
		out = append(out, id)
	}
	for _, text := range spec.GetPodPorts() {
		if p, err := parsePodPort(text); err == nil {
			out = append(out, numberIfDeclared(w, spec.GetContainerName(), p.source))
		}
	}
	return out
}

// numberIfDeclared replaces a port's name by its number, if the workload declares that name.
func numberIfDeclared(w *commandv1.WorkloadRow, container string, id portID) portID {
	if id.number != 0 {
		return id
	}
	_, port, err := resolvePort(w, container, id.String())
	if err != nil {
		return id
	}
	return numberOf(port)
}

func (id portID) String() string {
	port := "any"
	switch {
	case id.number != 0:
		port = strconv.Itoa(int(id.number))
	case id.name != "":
		port = id.name
	}
	return port + "/" + id.protocol
}

// overlaps reports whether id and o may refer to the same port.
func (id portID) overlaps(o portID) bool {
	if id.protocol != o.protocol {
		return false
	}
	wildcard, otherWildcard := id.number == 0 && id.name == "", o.number == 0 && o.name == ""
	return wildcard || otherWildcard || (id.number == o.number && id.name == o.name)
}

// conflictWith returns the contested port and the cause of the conflict. cause is
// empty if the claims are compatible.
func (c claim) conflictWith(o claim) (port, cause string) {
	if pod := o.spec.GetPodName(); pod != "" && !Selects(c.spec, pod) {
		return "", ""
	}
	if c.sameContainer(o) {
		switch {
		case o.spec.GetReplace():
			return o.portText(), "it replaces the container"
		case c.spec.GetReplace():
			return o.portText(), "the container cannot be replaced while it is intercepted"
		}
	}
	for _, p := range c.ports {
		for _, q := range o.ports {
			if p.overlaps(q) {
				if cause := c.filterConflict(o); cause != "" {
					return cmp.Or(q, p).String(), cause + explainSharedPods(c.spec, o.spec)
				}
				// The filters are the same for all ports.
				return "", ""
			}
		}
	}
	return "", ""
}

// explainSharedPods returns the end of a conflict's cause for intercepts that may have no pod in common now.
func explainSharedPods(a, b *commandv1.InterceptSpec) string {
	sameScope := a.GetServiceName() == b.GetServiceName() && a.GetPodName() == b.GetPodName()
	isLimited := func(s *commandv1.InterceptSpec) bool { return s.GetOnlyServicePods() || s.GetPodName() != "" }
	if sameScope || !isLimited(a) || !isLimited(b) {
		return ""
	}
	return ", and a Service can come to select any pod of the workload"
}

// sameContainer reports whether c and o may target the same container.
func (c claim) sameContainer(o claim) bool {
	a, b := c.spec.GetContainerName(), o.spec.GetContainerName()
	return a == "" || b == "" || a == b
}

func (c claim) portText() string {
	if len(c.ports) == 0 {
		return portID{protocol: protocolTCP}.String()
	}
	return c.ports[0].String()
}

// filterConflict returns why two claims on the same port conflict, or "".
func (c claim) filterConflict(o claim) string {
	switch {
	case !hasFilter(o.spec):
		return "it takes all traffic of the port"
	case !hasFilter(c.spec):
		return "it takes part of the traffic, and the new intercept has no filter"
	}
	if kind := c.filter.Conflict(o.filter); kind != "" {
		if hasKey(c.spec) && hasKey(o.spec) {
			return "it takes requests with the same key"
		}
		return "a request can match the " + kind + " filters of both"
	}
	return ""
}
