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
	"not_moved":      "it was taking over connections that were already open",
	"overloaded":     "it was overloaded",
	"head_limit":     "the headers were too large or too slow for the filter",
	"copy_dropped":   "it had no memory to spare, or the local process was unreachable or too slow",
}

// reportMissed emits EventFallback or EventWarning for a node's report.
func (f *forwarder) reportMissed(node string, m *carrierv1.Missed) {
	it, extra := f.s.interceptByID(m.GetIntercept())
	if it == nil {
		return
	}
	cause := cmp.Or(missedCauses[m.GetReason()], m.GetReason())
	if w := it.explainMissed(m.GetReason(), cause); w.Message != "" && m.GetCount() > 0 {
		f.s.mu.Lock()
		defer f.s.mu.Unlock()
		it.warnLocked(w)
		return
	}
	unit := "connection"
	filtered := it.spec.Filter.isSet() && (m.GetReason() == "owner_away" || m.GetReason() == "copy_dropped")
	if filtered || slices.Contains([]string{"not_moved", "head_limit"}, m.GetReason()) {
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
	switch {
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

// explainMissed returns the warning for a report that needs saying only once, if it is one.
func (it *Intercept) explainMissed(reason, cause string) Event {
	isCatch := it.spec.Catch != nil
	switch {
	case reason == "not_moved" && isCatch && !it.spec.Filter.isSet():
		return Event{} // every pool has such requests, and nothing says that they would have matched
	case reason == "not_moved":
		return Event{
			Message: "a matching request was missed, because its connection was already open at the start",
			Hint:    "the pod has answered it; if you need it, send it again",
		}
	case isCatch && reason == "copy_dropped":
		return Event{Message: "some matching requests were not caught, because the node had no memory to spare or this client was unreachable or too slow"}
	case isCatch:
		return Event{Message: "a node did not check some requests while " + cause}
	}
	return Event{}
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
