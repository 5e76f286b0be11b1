package client

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// missedCauses explains the reasons in a node's report.
var missedCauses = map[string]string{
	"owner_away":     "this client was unreachable",
	"node_stalled":   "the node was not responding",
	"agent_starting": "the agent was starting",
	"open_limit":     "the node was at its connection limit",
	"copy_dropped":   "the local process was unreachable or too slow",
}

// reportMissed emits EventFallback for a node's report.
func (f *forwarder) reportMissed(node string, m *carrierv1.Missed) {
	it := f.s.interceptByID(m.GetIntercept())
	if it == nil {
		return
	}
	f.fallbacks.Add(m.GetCount())
	unit := "connection"
	if it.spec.Filter.isSet() && (m.GetReason() == "owner_away" || m.GetReason() == "copy_dropped") {
		unit = "request" // for the other reasons, the node has not seen any requests
	}
	subject := fmt.Sprintf("%d %ss", m.GetCount(), unit)
	switch m.GetCount() {
	case 0:
		subject = "any new connections"
	case 1:
		subject = "1 " + unit
	}
	if port := extraPortSuffix.FindStringSubmatch(strings.TrimPrefix(m.GetIntercept(), it.ID())); port != nil {
		subject += " on port " + port[1] + "/" + strings.ToUpper(port[2])
	}
	action := "sent " + subject + " to the application"
	if it.spec.Wiretap {
		action = "dropped the copy of " + subject
	} else if m.GetDropped() {
		action = "dropped " + subject
	}
	err := errs.New(codes.Unavailable, ReasonFallback, "node %s %s while %s", node, action, cmp.Or(missedCauses[m.GetReason()], m.GetReason()))
	f.s.emit(Event{Kind: EventFallback, Intercept: it.spec.Name, Count: m.GetCount(), Message: err.Message, Err: err})
}

// interceptByID returns the intercept with the given ID or, for the ID of an additional
// port, its parent. It returns nil if the intercept has been removed.
func (s *Session) interceptByID(id string) *Intercept {
	s.mu.Lock()
	defer s.mu.Unlock()
	name := strings.TrimPrefix(id, s.id+":")
	if it := s.intercepts[name]; it != nil {
		return it
	}
	return s.intercepts[extraPortSuffix.ReplaceAllString(name, "")]
}

// extraPortSuffix is what the manager appends to name the intercept of an additional port.
var extraPortSuffix = regexp.MustCompile(`-(\d+)-(tcp|udp)$`)
