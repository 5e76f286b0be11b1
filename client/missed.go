package client

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// missedCauses explains the reasons in a node's report.
var missedCauses = map[string]string{
	"owner_away":     "this client was unreachable",
	"node_stalled":   "the node was not responding",
	"agent_starting": "a pod was being set up for the intercept",
	"not_moved":      "an older connection had not been moved yet",
	"overloaded":     "it was overloaded",
	"head_limit":     "the headers were too large or too slow for the filter",
	"copy_dropped":   "it had no memory to spare, or the local process was unreachable or too slow",
}

// reportMissed emits EventFallback for a node's report.
func (f *forwarder) reportMissed(node string, m *carrierv1.Missed) {
	it, extra := f.s.interceptByID(m.GetIntercept())
	if it == nil {
		return
	}
	unit := "connection"
	filtered := it.spec.Filter.isSet() && (m.GetReason() == "owner_away" || m.GetReason() == "copy_dropped")
	matched := it.spec.Catch != nil && m.GetReason() == "copy_dropped"
	if filtered || matched || slices.Contains([]string{"not_moved", "head_limit"}, m.GetReason()) {
		unit = "request" // for the other reasons, the node has not seen any requests
	}
	subject := fmt.Sprintf("%d %ss", m.GetCount(), unit)
	switch m.GetCount() {
	case 0:
		subject = "any new connections"
	case 1:
		subject = "1 " + unit
	}
	if extra != nil {
		subject += fmt.Sprintf(" on port %d/%s", extra.GetNumber(), extra.GetProtocol())
	}
	action := "sent " + subject + " to the application"
	cause := cmp.Or(missedCauses[m.GetReason()], m.GetReason())
	switch {
	case matched:
		action, cause = "dropped the copy of "+subject+" that matched", "it had no memory to spare, or this client was unreachable or too slow"
	case it.spec.Catch != nil:
		action = "did not check " + subject
	case it.spec.Wiretap:
		action = "dropped the copy of " + subject
	case m.GetDropped():
		action = "dropped " + subject
	}
	err := errs.New(codes.Unavailable, ReasonFallback, "node %s %s while %s", node, action, cause)
	f.s.emit(Event{Kind: EventFallback, Intercept: it.spec.Name, Count: m.GetCount(), Message: err.Message, Err: err})
}

// interceptByID returns the intercept that a node means by id, or nil if it has been removed.
// If id is that of an additional port, it also returns the port.
func (s *Session) interceptByID(id string) (_ *Intercept, extra *sessionv1.Port) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, it := range s.intercepts {
		// A node may use an intercept before its ID has arrived, so the ID is predicted.
		own := cmp.Or(it.info.GetId(), s.id+":"+name)
		if id == own {
			return it, nil
		}
		for _, port := range it.info.GetPorts() {
			if port.GetId() == id || slices.Contains(port.GetOtherIds(), id) {
				return it, port
			}
		}
		if strings.HasPrefix(id, own+"@") { // another workload of the Service
			return it, nil
		}
	}
	return nil, nil
}
