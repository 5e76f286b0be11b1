package diagnosis

import (
	"cmp"
	"slices"
	"time"

	"trivet/internal/slicesx"
)

// earlyStart is the time after the start of the recording in which standing trouble may be older than it.
const earlyStart = time.Minute

// report describes the faults. Ongoing faults come first, new ones before old ones, a cause before those of the
// workloads that depend on it, and otherwise the most harmful.
func (d *diagnosis) report(faults []*finding) []Cause {
	harm := make(map[*finding]float64)
	for _, f := range faults {
		f.Since = f.span.start
		f.Older = !f.isNew() && (f.Since.Sub(d.First) < earlyStart || d.followsUnknown(f))
		if f.span.end.Before(d.End) {
			f.Ended = f.span.end
		}
		d.describeSilence(f)
		d.describe(f)
		d.describeRespite(f)
		d.chooseNext(f)
		harm[f] = f.harm()
	}
	slices.SortStableFunc(faults, func(a, b *finding) int { return cmp.Or(compareAges(a, b), cmp.Compare(harm[b], harm[a])) })

	mayFollowFrom := func(f, other *finding) bool {
		// A bad state, such as an exit, is an explanation of its own. If it came from a dependency, it is an effect already.
		if !f.state.isZero() {
			return false
		}
		isOneWay := d.dependsOn(f.Workload, other.Workload) && !d.dependsOn(other.Workload, f.Workload)
		return compareAges(f, other) == 0 && harm[other] > 0 && isOneWay
	}
	causes := []Cause{}
	for len(faults) > 0 {
		i := slices.IndexFunc(faults, func(f *finding) bool {
			return !slices.ContainsFunc(faults, func(other *finding) bool { return mayFollowFrom(f, other) })
		})
		causes = append(causes, faults[i].Cause)
		faults = slices.Delete(faults, i, i+1)
	}
	return causes
}

// followsUnknown reports whether the fault may have been hidden before, in requests whose statuses were not read.
func (d *diagnosis) followsUnknown(f *finding) bool {
	return slices.ContainsFunc(f.chain, func(t *trouble) bool {
		return t.hasStatus() && d.points[t.link].before(t.start).any(point.isUnknown)
	})
}

// describeSilence says so if no request has shown for a while whether a fault is still there.
func (d *diagnosis) describeSilence(f *finding) {
	if len(f.chain) == 0 || !f.state.isZero() {
		return
	}
	var last time.Time
	for _, t := range f.datingTroubles() {
		if !d.isSilent(t) {
			return
		}
		last = latest(last, t.end)
	}
	if d.End.Sub(last) > maxPause {
		f.addEvidence("there has been no such request since %s, so it is not known whether the fault is still there", formatTime(last))
	}
}

// describeRespite says so if the latest requests were good, but too few to show that a standing fault has ended.
func (d *diagnosis) describeRespite(f *finding) {
	if f.isNew() || !f.Ended.IsZero() {
		return
	}
	t := f.chain[len(f.chain)-1]
	if later := t.after(d.comparable(t)); d.End.Sub(t.end) > settleTime && later.mostly(point.isGood) {
		f.addEvidence("the last bad request was at %s; too few good ones (%.0f) have followed to show a repair",
			formatTime(t.end), later.count())
	}
}

func compareAges(a, b *finding) int {
	return cmp.Or(compareBools(!a.Ended.IsZero(), !b.Ended.IsZero()), b.Ended.Compare(a.Ended), compareBools(!a.isNew(), !b.isNew()))
}

// minHarmPeriod is the least time over which harm is averaged, so that a short burst does not outrank a lasting fault.
const minHarmPeriod = 10 * time.Second

// harm returns the bad requests in a second on the worst link. A failure counts as much as a delay of a second or more.
func (f *finding) harm() (most float64) {
	for _, t := range slicesx.Filter(f.chain, isSymptom) {
		each := 1.0
		if t.class == slow {
			each = min(t.bad.mean(point.took).Seconds(), 1)
		}
		length := max(latest(t.end, f.span.end).Sub(t.start), minHarmPeriod)
		most = max(most, each*t.bad.count()/length.Seconds())
	}
	return most
}
