package client

import (
	"cmp"
	"errors"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// ReconnectHint is the hint of the events that name connections which [InterceptSpec.Reconnect] would move.
const ReconnectHint = "--reconnect asks the callers to reconnect, as a restart of the pod would, which can fail their queued requests"

// maxOlderEvents is the number of events that name one kind of older connections, however many pods have them.
const maxOlderEvents = 4

// reportWarning emits EventWarning or EventIdleConnections for a node's warning.
func (s *Session) reportWarning(w *carrierv1.Warning) {
	it, _ := s.interceptByID(w.GetIntercept())
	if it == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if w.GetOlder() == carrierv1.Warning_OLDER_UNSPECIFIED {
		it.warnLocked(Event{Message: w.GetMessage(), Hint: w.GetHint()})
	} else {
		it.nameOlderLocked(w)
	}
}

// nameOlderLocked emits the event for a warning about older connections.
func (it *Intercept) nameOlderLocked(w *carrierv1.Warning) {
	e, kind := Event{Kind: EventWarning, Message: w.GetMessage(), Hint: w.GetHint()}, w.GetOlder()
	isUnasked := kind == carrierv1.Warning_OLDER_MISSED || kind == carrierv1.Warning_OLDER_IDLE
	switch {
	case isUnasked && it.spec.Reconnect:
		e.Hint = "a server has ignored --reconnect, because it runs an earlier release; ask an operator to upgrade it"
	case isUnasked:
		e.Hint = ReconnectHint
	}
	if kind == carrierv1.Warning_OLDER_IDLE {
		e.Kind = EventIdleConnections
	}
	if it.olderEvents == nil {
		it.olderEvents = map[carrierv1.Warning_Older]int{}
	}
	if it.olderEvents[kind] == maxOlderEvents {
		e.Message = "there are more such older connections; 'trivet status " + errs.ShellQuote(it.spec.Workload) + "' has the present ones"
	}
	// The subject keeps errs.Repeats from taking a higher count for a repetition.
	e.Err = errs.New(codes.Unavailable, ReasonFallback, "%s", e.Message).WithHint("%s", e.Hint).WithSubject(e.Message)
	if it.warnings.IsNew(e.Err) {
		it.olderEvents[kind] = min(it.olderEvents[kind]+1, maxOlderEvents)
		it.emit(e)
	}
}

// warnLocked emits e as EventWarning, unless it repeats an earlier one. The pods of a
// workload usually send the same warnings, and the manager sends its own in every state.
func (it *Intercept) warnLocked(e Event) {
	if it.warnings.IsNew(cmp.Or(e.Err, errors.New(e.Message))) {
		e.Kind = EventWarning
		it.emit(e)
	}
}
