package requeststats

import (
	"math"
	"slices"
	"time"
)

// significant is the log-likelihood ratio from which two shares of bad requests are taken to
// differ. Chance reaches it about once in ten thousand comparisons.
const significant = 8

// A tally counts requests, of which some are bad.
type tally struct{ bad, all float64 }

func (t tally) minus(other tally) tally { return tally{t.bad - other.bad, t.all - other.all} }

func (t tally) share() float64 { return t.bad / max(t.all, 1) }

// logLikelihood is that of the tally, if each request is bad with the probability share.
func (t tally) logLikelihood() (sum float64) {
	for _, n := range [...]float64{t.bad, t.all - t.bad} {
		if n > 1e-6 { // sums of weights are not exact
			sum += n * math.Log(n/t.all)
		}
	}
	return sum
}

// contrast returns how much better two shares explain the tallies than one.
func contrast(a, b tally) float64 {
	return a.logLikelihood() + b.logLikelihood() - tally{a.bad + b.bad, a.all + b.all}.logLikelihood()
}

// An episode is a time in which a steady share of some requests was bad. It begins and ends with a bad one.
type episode struct {
	bad samples
	// earlier holds all requests before the episode.
	earlier        samples
	during, before tally
}

// isWorse reports whether the episode is clearly worse than the time before it.
func (e episode) isWorse() bool {
	return e.during.share() >= 4*e.before.share() && contrast(e.before, e.during) >= significant
}

// findEpisodes returns the episodes of bad requests, the latest first. An episode can include pauses
// that are shorter than quiet.
func findEpisodes(all samples, isBad func(sample) bool, quiet time.Duration) (episodes []episode) {
	t := timeline{all, make([]tally, len(all)+1)}
	for i, s := range all {
		t.sums[i+1] = tally{t.sums[i].bad, t.sums[i].all + s.weight}
		if isBad(s) {
			t.sums[i+1].bad += s.weight
		}
	}
	var joined []span
	for _, s := range t.divide(span{0, len(all)}) {
		if last := len(joined) - 1; last >= 0 && t.continues(joined[last], s, quiet) {
			joined[last].to = s.to
		} else {
			joined = append(joined, s)
		}
	}
	// An earlier incident is no part of the normal past, unless such times are common.
	var incidents tally
	for _, s := range joined {
		before := t.sums[s.from]
		if 3*incidents.all < before.all {
			before = before.minus(incidents)
		}
		e := episode{all[s.from:s.to].where(isBad), all[:s.from], t.tally(s), before}
		if e.isWorse() {
			incidents = tally{incidents.bad + e.during.bad, incidents.all + e.during.all}
		}
		episodes = append(episodes, e)
	}
	slices.Reverse(episodes)
	return episodes
}

// A timeline holds requests, and for each index the tally of those before it.
type timeline struct {
	samples samples
	sums    []tally
}

// A span is a half-open range of a timeline's indices.
type span struct{ from, to int }

func (t timeline) tally(s span) tally { return t.sums[s.to].minus(t.sums[s.from]) }

func (t timeline) isBad(i int) bool { return t.sums[i+1].bad > t.sums[i].bad }

// divide finds the points at which the share of bad requests changes, by binary segmentation.
func (t timeline) divide(s span) []span {
	for s.from < s.to && !t.isBad(s.from) {
		s.from++
	}
	for s.from < s.to && !t.isBad(s.to-1) {
		s.to--
	}
	if s.from == s.to {
		return nil
	}
	split, best := 0, float64(significant)
	for i := s.from + 1; i < s.to; i++ {
		if t.isBad(i) == t.isBad(i-1) {
			continue
		}
		if c := contrast(t.tally(span{s.from, i}), t.tally(span{i, s.to})); c > best {
			split, best = i, c
		}
	}
	if split > 0 {
		return append(t.divide(span{s.from, split}), t.divide(span{split, s.to})...)
	}
	// A pause between two bursts has bad requests on both sides, so no single point shows it.
	pause := t.longestPause(s)
	if pause.to > 0 && (contrast(t.tally(pause), t.tally(s).minus(t.tally(pause))) > significant || t.isLongPause(pause, s)) {
		return append(t.divide(span{s.from, pause.from}), t.divide(span{pause.to, s.to})...)
	}
	return []span{s}
}

// isLongPause reports whether a pause takes far longer than the others in s. That tells more than
// its few requests on a route that is rarely used.
func (t timeline) isLongPause(pause, s span) bool {
	took, whole := t.between(pause.from-1, pause.to), t.between(s.from, s.to-1)
	return took > 3*lasting && took.Seconds() > 8*(whole-took).Seconds()/max(t.tally(s).bad-2, 1)
}

// between returns the time between the starts of two requests.
func (t timeline) between(from, to int) time.Duration {
	return t.samples[to].start.Sub(t.samples[from].start)
}

// longestPause returns the most good requests in a row.
func (t timeline) longestPause(s span) (longest span) {
	for from, i := s.from, s.from; i < s.to; i++ {
		if t.isBad(i) {
			from = i + 1
		} else if pause := (span{from, i + 1}); t.tally(pause).all > t.tally(longest).all {
			longest = pause
		}
	}
	return longest
}

// continues reports whether b belongs to the episode of a, which precedes it.
func (t timeline) continues(a, b span, quiet time.Duration) bool {
	// An outage must stand apart from the errors that a busy service always has.
	isBackground := func(s, other span) bool {
		return t.between(s.from, s.to-1) > 2*quiet && 4*t.tally(s).share() < t.tally(other).share()
	}
	return t.between(a.to-1, b.from) < quiet && !isBackground(a, b) && !isBackground(b, a)
}
