package client

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/stringsx"
)

// lossInterval is the time between two warnings about a loss that goes on, unless its total has doubled.
const lossInterval = 10 * time.Second

// lossTexts describes what a catch or a wiretap has missed, by the reason in a node's report.
var lossTexts = map[string]struct{ noun, format, hint string }{
	"packets_dropped": {
		"packet", "a node fell behind and lost %s, whose requests were not seen",
		"callers are not affected; if the request that you want is missing, send it again",
	},
	"unread": {"request", "at least %s could not be read, because of lost packets or malformed HTTP", ""},
	"unpaired": {
		"request", "%s could not be checked, because responses on an older connection may belong to other requests",
		"its caller may send a request before the last one is answered; a new connection is always read",
	},
	"copy_dropped": {
		"matching request", "%s could not be caught, because the node had no memory to spare or this client was unreachable or too slow",
		"",
	},
}

// A loss counts what the nodes have reported for one reason.
type loss struct {
	// told is the total in the last warning, which was at toldAt.
	total, told uint64
	toldAt      time.Time
}

// tell returns the warning about the present total.
func (l *loss) tell(reason string) *errs.Error {
	l.told, l.toldAt = l.total, time.Now()
	text := lossTexts[reason]
	subject := stringsx.Count(l.total, text.noun)
	// The subject keeps errs.Repeats from taking the warning for the last one.
	return errs.New(codes.Unavailable, ReasonFallback, text.format, subject).WithHint("%s", text.hint).WithSubject(subject)
}

// addLoss counts a node's report, and emits EventWarning with the total if that is due.
func (it *Intercept) addLoss(reason string, count uint64) {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	if it.losses == nil {
		it.losses = map[string]*loss{}
	}
	if it.losses[reason] == nil {
		it.losses[reason] = new(loss)
	}
	l := it.losses[reason]
	l.total += count
	if l.total >= 2*l.told || time.Since(l.toldAt) >= lossInterval {
		err := l.tell(reason)
		it.emit(Event{Kind: EventWarning, Count: l.total, Message: err.Message, Hint: err.Hint, Err: err})
	}
}

// TakeLosses returns the totals of what a catch or a wiretap has missed, for each cause whose last
// [EventWarning] had a lower one. Call it at the end.
func (it *Intercept) TakeLosses() (warnings []error) {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	for _, reason := range slices.Sorted(maps.Keys(it.losses)) {
		if l := it.losses[reason]; l.total > l.told {
			warnings = append(warnings, l.tell(reason))
		}
	}
	return warnings
}
