//go:build linux

package forward

import (
	"slices"
	"sync"

	"trivet/internal/stringsx"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

const (
	// maxWarnings bounds the distinct warnings per intercept and pod. Further warnings are
	// dropped and counted.
	maxWarnings = 32
	// maxWarningText bounds a message or hint in bytes, since pods influence them.
	maxWarningText = 500
)

// A Warning tells the owner of an intercept about a limitation. Message states it and
// the optional Hint suggests a remedy, each in one line.
type Warning struct{ Message, Hint string }

// String returns the message followed by the hint.
func (w Warning) String() string {
	if w.Hint == "" {
		return w.Message
	}
	return w.Message + " (" + w.Hint + ")"
}

// Warn schedules w for the owner of t, which must have a route. It does not block.
// The owner sees equal warnings once, even if several pods send them. Upstream clients
// see only the warnings that precede the review.
func (p *Pod) Warn(t Target, w Warning) { p.WarnOlder(t, w, carrierv1.Warning_OLDER_UNSPECIFIED, 0) }

// WarnOlder is like [Pod.Warn] for a warning that names count older connections. It takes the place of
// one with the same kind and hint that has named fewer, and is otherwise a repetition of that.
func (p *Pod) WarnOlder(t Target, w Warning, kind carrierv1.Warning_Older, count int) {
	w = Warning{Message: stringsx.Truncate(w.Message, maxWarningText), Hint: stringsx.Truncate(w.Hint, maxWarningText)}
	e := &warningEntry{Warning: w, intercept: t.Intercept, client: t.Client, older: kind, count: count, pending: t.Transport == Carrier}
	if !p.warnings.add(e) {
		p.metrics.warningsDropped.Inc()
	}
}

// Warnings returns all warnings about an intercept, oldest first.
func (p *Pod) Warnings(intercept string) []Warning {
	p.warnings.mu.Lock()
	defer p.warnings.mu.Unlock()
	var out []Warning
	for _, e := range p.warnings.entries[intercept] {
		out = append(out, e.Warning)
	}
	return out
}

type warningEntry struct {
	Warning
	intercept, client string
	// older and count are as for [Pod.WarnOlder].
	older carrierv1.Warning_Older
	count int
	// pending is set until the client confirms. Only the report loop uses it.
	pending bool
}

// A warningLog holds the warnings about a pod's intercepts.
type warningLog struct {
	mu      sync.Mutex
	entries map[string][]*warningEntry // guarded by mu; by intercept
}

// hasSubjectOf reports whether e and o are about the same problem.
func (e *warningEntry) hasSubjectOf(o *warningEntry) bool {
	return e.older == o.older && e.Hint == o.Hint && (e.count > 0 || e.Message == o.Message)
}

// add records e unless it is a repetition. It returns false if the log is full.
func (l *warningLog) add(e *warningEntry) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	list := l.entries[e.intercept]
	switch i := slices.IndexFunc(list, e.hasSubjectOf); {
	case i >= 0:
		if e.count > list[i].count {
			list[i] = e
		}
		return true
	case len(list) == maxWarnings:
		return false
	case l.entries == nil:
		l.entries = map[string][]*warningEntry{}
	}
	l.entries[e.intercept] = append(list, e)
	return true
}

// collect forgets the intercepts that have ended and returns the pending entries.
func (l *warningLog) collect(routes *Routes) []*warningEntry {
	l.mu.Lock()
	defer l.mu.Unlock()
	var out []*warningEntry
	for intercept, list := range l.entries {
		if !routes.hasIntercept(intercept) {
			delete(l.entries, intercept)
			continue
		}
		for _, e := range list {
			if e.pending {
				out = append(out, e)
			}
		}
	}
	return out
}
