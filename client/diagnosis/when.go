package diagnosis

import (
	"slices"
	"time"
)

// patience is the time without any request after which trouble is taken to be over.
const patience = time.Minute

// after returns the requests of t's routes that have begun and ended since it.
func (d *diagnosis) after(t *trouble) points {
	return d.comparable(t).where(func(p point) bool { return p.Last.After(t.end) && p.hasEnded() })
}

// hasEnded reports whether the requests since the last bad one show that t is over.
func (d *diagnosis) hasEnded(t *trouble) bool {
	quiet := d.End.Sub(t.end)
	needed := patience
	if d.points[t.link].any(func(p point) bool { return p.First.After(t.end) && p.isGood() }) {
		needed = maxPause // the link works, although few may have asked for these routes
	}
	// On a rare route, the usual pause between two failures is long.
	usualPause := t.bad[len(t.bad)-1].Last.Sub(t.start) / time.Duration(t.bad.rows())
	isBetter := d.tally(t).worseThan(tallyOf(d.after(t), t.isBad())) >= suggestive
	return quiet > lasting && (isBetter || quiet > max(needed, longPause*usualPause))
}

// date sets the span of a finding. It ends at the end of the input unless the trouble is over.
func (d *diagnosis) date(f *finding) {
	troubles := f.datingTroubles()
	span := f.state
	// The trouble of a caller's caller can have begun with something else.
	isNear := func(t *trouble) bool { return t.self == f.Workload || t.peer == f.Workload }
	for _, t := range prefer(troubles, isNear) {
		span = span.cover(t.period)
	}
	for _, t := range troubles {
		span.end = latest(span.end, t.end)
		// A caller that has left shows nothing, while the others show that the trouble is over.
		hasLeft := d.End.Sub(t.end) > lasting && len(d.after(t)) == 0 && slices.ContainsFunc(troubles, d.hasEnded)
		if !d.hasEnded(t) && !hasLeft {
			span.end = d.End
		}
	}
	span.start = latest(span.start, f.notBefore)
	// An exit takes a moment, and its consequences longer.
	if span.end.Equal(f.state.end) && d.End.Sub(span.end) < lasting {
		span.end = d.End
	}
	f.span = span
}

// datingTroubles returns the troubles that tell the time of a finding. Steady trouble and small changes must not date a new fault.
func (f *finding) datingTroubles() []*trouble {
	if changes := filter(f.chain, isNewSymptom); len(changes) > 0 {
		return changes
	}
	if f.state.isZero() {
		return f.chain
	}
	return filter(f.chain, isSymptom)
}

// prefer returns the troubles that have a property, or all if none has it.
func prefer(all []*trouble, has func(*trouble) bool) []*trouble {
	if some := filter(all, has); len(some) > 0 {
		return some
	}
	return all
}
