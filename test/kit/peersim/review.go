package peersim

import (
	"fmt"

	"trivet/proto/telepresence/manager"
)

// reviewer reviews intercepts like an upstream agent: it approves the first for each
// port and rejects the rest.
type reviewer struct {
	// containers is the set of container names. If it is empty, any name matches.
	containers map[string]bool
	// chosen maps each port to the ID of the intercept served on it.
	chosen map[string]string
}

// portKey identifies the port that spec intercepts.
func portKey(spec *manager.InterceptSpec) string {
	if n := spec.GetContainerPort(); n != 0 {
		return fmt.Sprintf("%d/%s", n, spec.GetProtocol())
	}
	return spec.GetPortIdentifier()
}

// handle returns a review for each waiting intercept, in list order.
func (r *reviewer) handle(list []*manager.InterceptInfo) []*manager.ReviewInterceptRequest {
	const active, waiting = manager.InterceptDispositionType_ACTIVE, manager.InterceptDispositionType_WAITING
	byID := make(map[string]*manager.InterceptInfo, len(list))
	for _, i := range list {
		byID[i.GetId()] = i
	}
	r.chosen = r.choose(list)
	var out []*manager.ReviewInterceptRequest
	for _, i := range list {
		if i.GetDisposition() != waiting {
			continue
		}
		v := &manager.ReviewInterceptRequest{Id: i.GetId(), Disposition: manager.InterceptDispositionType_AGENT_ERROR}
		switch c := r.chosen[portKey(i.GetSpec())]; {
		case !r.hasContainer(i):
			v.Message = fmt.Sprintf("No match for container %q", i.GetSpec().GetContainerName())
		case c == i.GetId():
			v.Disposition, v.MechanismArgsDesc = active, "all TCP connections"
		case byID[c].GetDisposition() == active:
			v.Message = fmt.Sprintf("Conflicts with the currently-served intercept %q", c)
		default:
			v.Message = fmt.Sprintf("Conflicts with the currently-waiting-to-be-served intercept %q", c)
		}
		out = append(out, v)
	}
	return out
}

// choose returns the ID of the intercept to serve on each port. It prefers the earlier choice, then the first
// active intercept, and then the first waiting one.
func (r *reviewer) choose(list []*manager.InterceptInfo) map[string]string {
	const active, waiting = manager.InterceptDispositionType_ACTIVE, manager.InterceptDispositionType_WAITING
	chosen := make(map[string]string)
	for _, i := range list {
		if p := portKey(i.GetSpec()); r.chosen[p] == i.GetId() && (i.GetDisposition() == active || i.GetDisposition() == waiting) {
			chosen[p] = i.GetId()
		}
	}
	for _, want := range []manager.InterceptDispositionType{active, waiting} {
		for _, i := range list {
			if p := portKey(i.GetSpec()); i.GetDisposition() == want && chosen[p] == "" && r.hasContainer(i) {
				chosen[p] = i.GetId()
			}
		}
	}
	return chosen
}

func (r *reviewer) hasContainer(i *manager.InterceptInfo) bool {
	name := i.GetSpec().GetContainerName()
	return name == "" || len(r.containers) == 0 || r.containers[name]
}

// served returns the intercepts in list that the agent serves.
func (r *reviewer) served(list []*manager.InterceptInfo) []*manager.InterceptInfo {
	var out []*manager.InterceptInfo
	for _, i := range list {
		if i.GetDisposition() == manager.InterceptDispositionType_ACTIVE && r.chosen[portKey(i.GetSpec())] == i.GetId() {
			out = append(out, i)
		}
	}
	return out
}
