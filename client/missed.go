package client

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/stringsx"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// passedQuiet separates a user's repetition of a request from the reports about a busy pool, which
// a node sends twice a second.
const passedQuiet = time.Second

// missedCauses explains the reasons in a node's report.
var missedCauses = map[string]string{
	"owner_away":     "this client was unreachable",
	"node_stalled":   "the node was not responding",
	"agent_starting": "a pod was being set up for the intercept",
	"unconfirmed":    "this client was unreachable; what had been sent may have run here, so the application did not get it",
	"overloaded":     "it was overloaded",
	"head_limit":     "the headers were too large, too slow or too malformed for the filter",
	"copy_dropped":   "it had no memory to spare, or the local process was unreachable or too slow",
}

// reportMissed emits EventFallback or EventWarning for a node's report.
func (f *forwarder) reportMissed(node string, m *carrierv1.Missed) {
	it, extra := f.s.interceptByID(m.GetIntercept())
	if it == nil {
		return
	}
	if m.GetReason() == "not_moved" {
		it.warnPassed()
		return
	}
	cause := cmp.Or(missedCauses[m.GetReason()], m.GetReason())
	// A wiretap's copies may also be connections, so they are reported as below.
	_, isLoss := lossTexts[m.GetReason()]
	if isLoss && (it.spec.Catch != nil || m.GetReason() != "copy_dropped") {
		it.addLoss(m.GetReason(), m.GetCount())
		return
	}
	if it.spec.Catch != nil { // it has no other use for EventFallback
		f.s.reportWarning(&carrierv1.Warning{Intercept: m.GetIntercept(), Message: "some requests may have been missed while " + cause})
		return
	}
	unit := "connection"
	filtered := it.spec.Filter.isSet() && (m.GetReason() == "owner_away" || m.GetReason() == "copy_dropped")
	if filtered || m.GetReason() == "head_limit" {
		unit = "request" // for the other reasons, the node has not seen any requests
	}
	subject := stringsx.Count(m.GetCount(), unit)
	if m.GetCount() == 0 {
		subject = "any new connections"
	}
	if extra != nil {
		subject += fmt.Sprintf(" on port %d/%s", extra.GetNumber(), extra.GetProtocol())
	}
	action := "sent " + subject + " to the application"
	switch {
	case it.spec.Wiretap:
		action = "dropped the copy of " + subject
	case m.GetDropped():
		action = "dropped " + subject
	}
	err := errs.New(codes.Unavailable, ReasonFallback, "node %s %s while %s", node, action, cause)
	f.s.emit(Event{Kind: EventFallback, Intercept: it.spec.Name, Count: m.GetCount(), Message: err.Message, Err: err})
}

// warnPassed reports a request that went to the application on an older connection. It warns again
// after a pause, because the repetition that it asks for may use another such connection.
func (it *Intercept) warnPassed() {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	if time.Since(it.passedAt) > passedQuiet {
		const missed = "a matching request was missed, because its connection was already open at the start"
		err := errs.New(codes.Unavailable, ReasonFallback, missed).
			WithHint("the pod has answered it; if you need it, send it again").
			WithSubject(time.Now().String()) // so that errs.Repeats does not take it for the last one
		it.emit(Event{Kind: EventWarning, Message: err.Message, Hint: err.Hint, Err: err})
	}
	it.passedAt = time.Now()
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
