package client

import (
	"cmp"
	"errors"

	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// reportWarning emits EventWarning for a node's warning.
func (s *Session) reportWarning(w *carrierv1.Warning) {
	if it, _ := s.interceptByID(w.GetIntercept()); it != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		it.warnLocked(Event{Message: w.GetMessage(), Hint: w.GetHint()})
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
