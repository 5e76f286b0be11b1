package actors

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"trivet/fsm"
	"trivet/internal/binomial"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

const (
	// minEvidence is the log-likelihood ratio from which a share is above another by more than
	// chance. It is reached by chance about once in a thousand times.
	minEvidence = 5
	// worseFactor is how many times its predecessor's rate of losses a version must have to be clearly worse.
	worseFactor = 1.5
	// A version may lose maxLossShare of its events where its predecessor says too little to demand
	// less. It may always lose minLossShare, which a few odd events can reach.
	maxLossShare, minLossShare = 0.2, 0.0001
	// fewEvents is the number of events from which a version that fails on all of them is bad,
	// whatever its predecessor did.
	fewEvents = 3
	// minOverBudget is the least time over the CPU budget that counts. It exceeds a guest's start.
	minOverBudget = 2 * time.Second
	// maxOverBudgetShare is the share of its time that a version may spend over its CPU budget, whatever
	// its predecessor did.
	maxOverBudgetShare = 0.5
	// A version was steady if it had steadyRows rows. Its successor is silent if it has none for
	// silenceFactor times its longest silence. Of random events, that happens once in 300 times.
	steadyRows, silenceFactor = 10, 3
)

// A waveVerdict is what the counts of a wave's nodes say of a new version. Its texts are for the user.
type waveVerdict struct {
	// problems has an entry for each node on which the version is bad.
	problems []string
	// sharedProblem is set if it is bad on the other nodes together, each of which has too few events to tell.
	sharedProblem string
	// silence is set if it records nothing on most of the nodes where its predecessor was steady.
	silence string
}

// judgeWave compares the counts of a new version with those of its predecessor on the same nodes.
func judgeWave(reports []*commandv1.ReportCounts) (v waveVerdict) {
	var others, othersBefore, silent, silentBefore []*modulev1.Counts
	steady := 0
	for _, report := range reports {
		now, before := report.GetCounts(), report.GetPrevious()
		if problem := findProblem(now, before); problem != "" {
			v.problems = append(v.problems, nodeError(report.GetNode(), problem))
			continue
		}
		others, othersBefore = append(others, now), append(othersBefore, before)
		// A short run, or one that was idle for much of its time, does not show what to expect.
		patience := silenceFactor * before.GetLongestSilence().AsDuration()
		if before.GetRows() < steadyRows || patience > min(before.GetDuration().AsDuration(), now.GetDuration().AsDuration()) {
			continue
		}
		steady++
		if now.GetEvents() == 0 || now.GetRows() == 0 {
			silent, silentBefore = append(silent, now), append(silentBefore, before)
		}
	}
	v.sharedProblem = findProblem(fsm.SumCounts(others...), fsm.SumCounts(othersBefore...))
	if 2*len(silent) > steady { // on a few nodes, the workload may have moved away
		now, before := fsm.SumCounts(silent...), fsm.SumCounts(silentBefore...)
		v.silence = fmt.Sprintf("the new version had %d events and %d rows in %s, where the previous one had %.0f rows in that time",
			now.GetEvents(), now.GetRows(), (now.GetDuration().AsDuration() / time.Duration(len(silent))).Round(time.Second),
			float64(before.GetRows())*seconds(now)/seconds(before))
	}
	return v
}

// findProblem describes the way in which a version is bad, or returns "". before is nil without a predecessor.
func findProblem(now, before *modulev1.Counts) string {
	return cmp.Or(checkFailures(now, before), checkRestarts(now, before), checkDrops(now, before), checkCPU(now, before))
}

// checkFailures describes a version that fails on too many of the events that it handles, or returns "".
func checkFailures(now, before *modulev1.Counts) string {
	failed, previous := failureRate(now), failureRate(before)
	allFailed := failed.count > 0 && failed.count == failed.per
	// Even a few failures count, unless the predecessor had some too.
	isConclusive := previous.count == 0 || failed.count >= fewEvents
	if (allFailed && isConclusive) || failed.isWorseThan(previous) {
		return fmt.Sprintf("%v events failed%s: %s", failed, describePrevious(before, previous), lastCause(now))
	}
	return ""
}

// checkRestarts describes a version that restarts too often, or returns "".
func checkRestarts(now, before *modulev1.Counts) string {
	restarts, previous := restartRate(now), restartRate(before)
	// Any restart is bad news, unless the predecessor had some too.
	if restarts.count > 0 && (previous.count == 0 || restarts.isWorseThan(previous)) {
		return fmt.Sprintf("%.0f restarts in %.0fs: %s", restarts.count, restarts.per, lastCause(now))
	}
	return ""
}

// checkDrops describes a version that cannot keep up with its events, or returns "".
func checkDrops(now, before *modulev1.Counts) string {
	dropped, previous := dropRate(now), dropRate(before)
	dropsMore := dropped.share() > max(maxLossShare, worseFactor*previous.share())
	// Drops come in bursts and follow the load. They are the version's fault only if it also gets less done.
	isSlower := throughput(now).times(worseFactor).perSecond() < throughput(before).perSecond()
	if dropsMore && isSlower {
		return fmt.Sprintf("%v events were dropped%s", dropped, describePrevious(before, previous))
	}
	return ""
}

// checkCPU describes a version that spends too much of its time over its CPU budget, or returns "".
func checkCPU(now, before *modulev1.Counts) string {
	over := overBudgetRate(now)
	allowed := max(maxOverBudgetShare, overBudgetRate(before).times(worseFactor).perSecond())
	if now.GetOverBudget().AsDuration() >= minOverBudget && over.perSecond() > allowed {
		return fmt.Sprintf("it was over its CPU budget for %.0fs of %.0fs", over.count, over.per)
	}
	return ""
}

// describePrevious quotes r, a rate of the predecessor, if that has run.
func describePrevious(before *modulev1.Counts, r rate) string {
	if before.GetDuration().AsDuration() == 0 {
		return ""
	}
	return fmt.Sprintf(" (previous version: %v)", r)
}

// lastCause returns the first line of the latest error.
func lastCause(c *modulev1.Counts) string {
	cause, _, _ := strings.Cut(c.GetLastError(), "\n")
	return cause
}

// A rate is a count per a number of events or seconds. It keeps both, because their size decides whether a
// difference between two rates is more than chance.
type rate struct{ count, per float64 }

func failureRate(c *modulev1.Counts) rate {
	return rate{count: float64(c.GetFailed()), per: handledEvents(c)}
}

func dropRate(c *modulev1.Counts) rate {
	return rate{count: float64(c.GetDropped()), per: float64(c.GetEvents())}
}

func restartRate(c *modulev1.Counts) rate {
	return rate{count: float64(c.GetRestarts()), per: seconds(c)}
}

func overBudgetRate(c *modulev1.Counts) rate {
	return rate{count: c.GetOverBudget().AsDuration().Seconds(), per: seconds(c)}
}

func throughput(c *modulev1.Counts) rate { return rate{count: handledEvents(c), per: seconds(c)} }

func handledEvents(c *modulev1.Counts) float64 { return float64(c.GetEvents() - c.GetDropped()) }

// seconds returns the duration of c, which may be nil, as a divisor.
func seconds(c *modulev1.Counts) float64 {
	return max(c.GetDuration().AsDuration(), time.Millisecond).Seconds()
}

func (r rate) String() string { return fmt.Sprintf("%.0f of %.0f", r.count, r.per) }

func (r rate) times(factor float64) rate { return rate{count: factor * r.count, per: r.per} }

// share returns the value of a rate per events, of which there may be none.
func (r rate) share() float64 { return r.count / max(r.per, 1) }

// perSecond returns the value of a rate per seconds.
func (r rate) perSecond() float64 { return r.count / r.per }

// isWorseThan reports whether r, a rate of losses, is clearly above that of the predecessor.
func (r rate) isWorseThan(previous rate) bool {
	if r.isAbove(max(maxLossShare, previous.times(worseFactor).share())) {
		return true
	}
	// If the version is no worse, each of the losses of both falls to it in proportion to its trials.
	// This test allows for a predecessor that has had few.
	ofAllLosses := rate{count: r.count, per: r.count + max(previous.count, minLossShare*previous.per)}
	return ofAllLosses.isAbove(worseFactor * r.per / (worseFactor*r.per + previous.per))
}

// isAbove reports whether r is more than chance would give if each trial had the probability p.
func (r rate) isAbove(p float64) bool {
	k, n := r.count, r.per
	if k == 0 || k <= p*n || p >= 1 {
		return false
	}
	return binomial.LogLikelihoodRatio(k, n, p) > minEvidence
}
