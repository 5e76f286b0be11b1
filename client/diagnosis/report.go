package diagnosis

import (
	"cmp"
	"slices"
	"time"
)

// earlyStart is the time after the start of the recording in which standing trouble may be older than it.
const earlyStart = time.Minute

// report describes the faults. Those that last come first, new ones before old ones, a cause before
// those of the workloads that depend on it, and otherwise the most harmful.
func (d *diagnosis) report(faults []*finding) []Cause {
	harm := make(map[*finding]float64)
	for _, f := range faults {
		f.Since = f.span.start
		f.Older = !f.isNew() && f.Since.Sub(d.First) < earlyStart
		if f.span.end.Before(d.End) {
			f.Ended = f.span.end
		}
		if !f.Ended.IsZero() && len(f.chain) > 0 && len(d.after(f.chain[0])) == 0 {
			f.addEvidence("there has been no such request since, so the fault may still be there")
		}
		d.describe(f)
		d.chooseNext(f)
		harm[f] = f.harm()
	}
	slices.SortStableFunc(faults, func(a, b *finding) int { return cmp.Or(compareAges(a, b), cmp.Compare(harm[b], harm[a])) })

	isAbove := func(f, other *finding) bool {
		isOneWay := d.dependsOn(f.Workload, other.Workload) && !d.dependsOn(other.Workload, f.Workload)
		return compareAges(f, other) == 0 && harm[other] > 0 && isOneWay
	}
	causes := []Cause{}
	for len(faults) > 0 {
		i := slices.IndexFunc(faults, func(f *finding) bool {
			return !slices.ContainsFunc(faults, func(other *finding) bool { return isAbove(f, other) })
		})
		causes = append(causes, faults[i].Cause)
		faults = slices.Delete(faults, i, i+1)
	}
	return causes
}

func compareAges(a, b *finding) int {
	return cmp.Or(compareBools(!a.Ended.IsZero(), !b.Ended.IsZero()), b.Ended.Compare(a.Ended), compareBools(!a.isNew(), !b.isNew()))
}

// harm returns the bad requests in a second on the worst link. A failure counts as much as a delay of a second or more.
func (f *finding) harm() (most float64) {
	for _, t := range filter(f.chain, isSymptom) {
		each := 1.0
		if t.class == slow {
			each = min(t.bad.mean(point.took).Seconds(), 1)
		}
		length := max(latest(t.end, f.span.end).Sub(t.start), lasting)
		most = max(most, each*t.bad.count()/length.Seconds())
	}
	return most
}
