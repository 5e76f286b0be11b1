package verdict

import (
	"context"
	"fmt"
	"slices"
	"time"

	"trivet/client/capture"
	"trivet/internal/http/httpcatch"
	"trivet/internal/timing/retry"
	"trivet/local/requests/inspector"
)

const (
	// roundPause separates the first rounds that repeat a difference, so that they are not all caught in one
	// moment. Together, the pauses span a tick of a clock with seconds.
	roundPause = 350 * time.Millisecond
	maxPauses  = recurrencesIfStill - 1
	// controlsPerRound is the number of the baseline's own answers that are judged like the build's, in a round with a difference.
	controlsPerRound = 2
	// maxDifferences is the number of differences that are kept of one request.
	maxDifferences = 100
)

// Recording is the [Result.Baseline] of a request that was compared with its recording.
const Recording = "the recording"

// A Build answers requests.
type Build struct {
	// Name completes the sentence "the field is 1 in …".
	Name string
	// Send returns the settled exchange. An error ends the run.
	Send func(context.Context, *inspector.Request) (inspector.Detail, error)
	// CountRoundTrips calls during, and returns the round trips that the build has made meanwhile, by
	// HOST:PORT. The baseline's hosts do not matter, and its counts may be too high. A peer that is
	// missing is not known.
	CountRoundTrips func(ctx context.Context, r *inspector.Request, during func()) map[string]int
	// TakesWrites is set for a baseline that is the user's own program. No other baseline receives a write.
	TakesWrites bool
}

// Check sends r to the user's build and adds the result to the report. It also returns the build's last answer.
// The result is valid until the next call. baseline is nil for the recording. No build receives a write more than once.
func (p *Report) Check(ctx context.Context, r *inspector.Request, build Build, baseline *Build) (*Result, inspector.Detail, error) {
	t, err := p.runTrial(ctx, r, build, baseline)
	if err != nil {
		return nil, t.now, err
	}
	result, canCompare := t.judge()
	if p.rules.Earlier && t.evidence != nil && result.Differences == nil {
		// The live baseline may have agreed only because it has reloaded the same code.
		work, baselineWork := t.work, t.baselineWork
		t, err = p.runTrial(ctx, r, build, nil)
		if err != nil {
			return nil, t.now, err
		}
		t.work, t.baselineWork = work, baselineWork
		result, canCompare = t.judge()
	}
	switch {
	case result.Differences != nil:
		result.Verdict = Bad
		p.Failed++
	case result.NotChecked != "":
		p.NotChecked[result.NotChecked]++
	case p.rules.judges():
		result.Verdict = Good
		result.Notes, err = t.findExtraWork(ctx)
	}
	result.hadFailed = p.rules.hasFailed(r)
	if canCompare && result.NotChecked == "" {
		p.countCompared(&result)
	}
	p.Sent++
	p.Results = append(p.Results, result)
	return &p.Results[len(p.Results)-1], t.now, err
}

// runTrial collects the answers to r. It also returns the trial with an error.
func (p *Report) runTrial(ctx context.Context, r *inspector.Request, build Build, baseline *Build) (t *trial, err error) {
	t = &p.trial
	*t = trial{
		rules: p.rules, request: r, build: build, baseline: baseline, was: r.Detail, siblings: &p.siblings,
		memo: &memo{rules: p.rules}, excused: map[Excuse]bool{},
	}
	switch isRead := p.rules.IsRead(r.Detail); {
	case baseline != nil && isRead:
		route := formatRoute(r.Detail)
		if p.routes[route] == nil {
			p.routes[route] = newRouteMemory()
		}
		err = t.runRounds(ctx, p.routes[route])
	case baseline != nil && baseline.TakesWrites:
		err = t.runOnce(ctx)
	case p.rules.Diff && isRead:
		err = t.runAgainstRecording(ctx)
	default:
		t.baseline = nil
		t.now, err = build.Send(ctx, r)
	}
	return t, err
}

// judge returns the result, and whether the content was compared.
func (t *trial) judge() (result Result, compared bool) {
	result, compared = t.judgeStatus()
	switch {
	case !compared:
		return result, false
	case t.evidence != nil:
		t.judgeByRounds(&result)
	default:
		t.judgeByOneAnswer(&result)
	}
	result.Excused = t.listExcused(result.Differences)
	return result, true
}

// countCompared counts a request whose content was compared, and the reservations with which it has passed.
func (p *Report) countCompared(result *Result) {
	p.Compared++
	if result.Differences != nil {
		return
	}
	if result.Loose != nil || result.Masked != nil {
		p.Loose++
	}
	if result.Sporadic != nil {
		p.Sporadic++
	}
	if result.Excused != nil {
		p.Excused++
	}
}

// A trial holds the answers to one request.
type trial struct {
	rules    Rules
	request  *inspector.Request
	build    Build
	baseline *Build
	siblings *siblings
	memo     *memo

	// was is the baseline's latest answer, or else the recording. stale is the sign, if any, that it no
	// longer answers what was recorded. now is the build's latest answer.
	was, now inspector.Detail
	stale    string
	// rounds has the answers that evidence has compared. Both are nil unless the request is a read with a live baseline.
	rounds   []triple[inspector.Detail]
	evidence *evidence
	// answers has all of the build's, if the request is a read that is compared with its recording.
	answers []inspector.Detail
	// revealed and hasRealValues are the results of [inspector.Request.RevealRecording], once that has been called.
	revealed      *inspector.Detail
	hasRealValues bool
	// excused holds the differences that rules of thumb have let pass.
	excused map[Excuse]bool
	// work and baselineWork are the results of Build.CountRoundTrips.
	work, baselineWork map[string]int
}

// runOnce sends a write to the baseline and to the build.
func (t *trial) runOnce(ctx context.Context) (err error) {
	if err := t.askBaseline(ctx); err != nil {
		return err
	}
	t.now, err = t.build.Send(ctx, t.request)
	return err
}

// runRounds repeats a read until its differences are confirmed or dismissed, or until a status decides.
func (t *trial) runRounds(ctx context.Context, route *routeMemory) error {
	// "Not modified" has no body to compare, and often depends on the time of a file.
	t.request.MakeUnconditional()
	t.evidence = newEvidence(route)
	for pauses := 0; ; {
		if again, err := t.runRound(ctx); !again {
			return err
		}
		if t.evidence.hasNewSuspect() && pauses < maxPauses {
			pauses++
			if err := retry.Sleep(ctx, roundPause); err != nil {
				return err
			}
		}
	}
}

// runRound compares one more set of answers, and reports whether another round is needed. After an error, none is.
func (t *trial) runRound(ctx context.Context) (again bool, err error) {
	answers, err := t.askBoth(ctx)
	if _, canCompare := t.judgeStatus(); err != nil || !canCompare {
		return false, err
	}
	docs := mapTriple(answers, t.newRevealedDocument)
	t.rounds = append(t.rounds, answers)
	t.evidence.addRound(t.memo.compare(docs, t.excuseSkew))
	t.excuseAside(docs)
	if t.evidence.hasNewSuspect() {
		if err := t.runControls(ctx, docs); err != nil || t.stale != "" {
			return false, err
		}
	}
	return t.evidence.needsRound(), nil
}

// askBoth asks the build between two answers of the baseline. It leaves out the second if the first is stale.
func (t *trial) askBoth(ctx context.Context) (answers triple[inspector.Detail], err error) {
	if err := t.askBaseline(ctx); err != nil {
		return answers, err
	}
	answers.before = t.was
	t.work = t.build.CountRoundTrips(ctx, t.request, func() { t.now, err = t.build.Send(ctx, t.request) })
	switch {
	case err != nil || t.stale != "":
	case t.hasWorkedEnough():
		t.baselineWork = t.baseline.CountRoundTrips(ctx, t.request, func() { err = t.askBaseline(ctx) })
	default:
		err = t.askBaseline(ctx)
	}
	answers.now = t.now
	answers.after = t.was
	return answers, err
}

// runControls goes on asking the baseline after a round, and judges each of its answers by the two around it.
func (t *trial) runControls(ctx context.Context, round triple[document]) error {
	docs := []document{round.before, round.after}
	var controls []*comparison
	for i := range controlsPerRound {
		if err := t.askBaseline(ctx); err != nil {
			return err
		}
		docs = append(docs, t.newRevealedDocument(t.was))
		controls = append(controls, t.memo.compare(triple[document]{before: docs[i], now: docs[i+1], after: docs[i+2]}, isSkewedExpiry))
		if t.stale != "" {
			break
		}
	}
	t.evidence.addControls(controls)
	return nil
}

func (t *trial) askBaseline(ctx context.Context) error {
	answer, err := t.baseline.Send(ctx, t.request)
	if err != nil {
		return err
	}
	t.was = answer
	t.stale = t.memo.explainStale(t.request.Detail, answer)
	return nil
}

// newRevealedDocument undoes the masking, which goes by names and so also hides values such as "?code=US".
// They can be wrong like any other.
func (t *trial) newRevealedDocument(d inspector.Detail) document {
	return t.memo.newDocument(reveal(d), true)
}

// judgeStatus returns the result as far as the latest answers decide it without their content, and whether that is
// still to be compared. The first rule that applies decides, so a broken expectation fails even if the baseline is stale.
func (t *trial) judgeStatus() (result Result, canCompare bool) {
	r, was, now := t.request, t.was, t.now
	result = Result{
		Request: r.ID, Replay: now.ID, Route: formatRoute(r.Detail), Was: formatOutcome(r.Detail), Now: formatOutcome(now),
		LostLogin: HasLostLogin(r.Detail, now),
	}
	switch {
	case t.baseline != nil:
		result.Baseline = t.baseline.Name
	case t.rules.Earlier:
		result.Baseline = EarlierBuild
	case t.rules.Diff:
		result.Baseline = Recording
	}
	expected := func(field, expected, got string) []Difference {
		return []Difference{{Field: field, Expected: expected, Now: got}}
	}
	tooLarge := now.Response.Partial && max(int(now.Response.Size), len(now.Response.Content)) > capture.MaxBody
	switch expect := t.rules.Expect; {
	case now.Aborted && t.stale == "":
		result.Differences = expected("status", "a complete response", "a closed connection")
	case expect != nil && !expect.MatchStatus(toOutcome(now)):
		result.Differences = expected("status", expect.FormatStatuses(), explainOutcome(now))
	case expect == nil && !t.rules.Diff:
		// The user has asked for no verdict.
	case t.stale != "" && t.hasOwnFailure():
		result.Differences = []Difference{{Field: "status", Was: explainOutcome(was), Now: explainOutcome(now)}}
	case t.stale != "":
		result.NotChecked = t.baseline.Name + " now answers with " + t.stale
		result.Stale = true
	case result.LostLogin && t.rules.hidesLostLogin(now):
		result.NotChecked = "your build answers with " + describeLogin(now) + ", so the login has probably expired"
		result.Stale = true
	case now.Pending && !(was.Response.Partial && isEventStream(r)):
		result.Differences = expected(wholeBody, "a complete response", "one that has not ended")
	case now.Response.Partial && !tooLarge && !was.Response.Partial:
		result.Differences = expected(wholeBody, "a complete response", "one that cannot be decoded")
	case !t.rules.Diff:
		// The status is as expected, and nothing else was asked for.
		result.NotChecked = ExplainUnknownStatus(now)
	case was.Status == 0 && !HasFailed(now):
		result.NotChecked = "no response was recorded"
	case FormatStatus(was) != FormatStatus(now):
		// The body of another status is bound to differ.
		result.Differences = []Difference{{Field: "status", Was: explainOutcome(was), Now: explainOutcome(now)}}
	case tooLarge && (was.Response.Partial || len(now.Response.Content) < len(was.Response.Content)):
		result.NotChecked = fmt.Sprintf("the body exceeds %d MiB", capture.MaxBody>>20)
	case was.Response.Partial && findRedirect(was) == "": // browsers leave out the body of a redirect, which nobody reads
		result.NotChecked = result.Baseline + " has only a part of the body"
	default:
		return result, true
	}
	return result, false
}

// hasOwnFailure reports whether the build fails in a way that neither the recording nor the stale baseline shows.
func (t *trial) hasOwnFailure() bool {
	status := FormatStatus(t.now)
	return HasFailed(t.now) && status != FormatStatus(t.was) && status != FormatStatus(t.request.Detail)
}

// hidesLostLogin reports whether d, which asks for a login, may meet Expect without having reached the code in
// question. A user who names the very status of a refusal or a redirect wants just that.
func (rules Rules) hidesLostLogin(d inspector.Detail) bool {
	isNamed := rules.Expect.Lists(httpcatch.Status(FormatStatus(d))) || rules.Expect.Lists("UNAUTHENTICATED")
	return rules.Expect != nil && (!isNamed || findLoginSign(d) == formSign)
}

// describeLogin says how d asks for a login.
func describeLogin(d inspector.Detail) string {
	if findLoginSign(d) == formSign {
		return formSign
	}
	return formatOutcome(d)
}

// judgeByRounds completes the result with the differences that the rounds have confirmed.
func (t *trial) judgeByRounds(result *Result) {
	for round, answers := range t.rounds {
		result.Differences = append(result.Differences, t.maskFindings(t.evidence.listConfirmed(round), answers)...)
	}
	result.Differences = removeRepeats(result.Differences)
	result.Loose = t.evidence.listLoose()
	result.Sporadic = t.evidence.listSporadic()
	if result.Differences == nil && t.evidence.isBlind() {
		result.NotChecked = result.Baseline + " answers with another body each time"
	}
	t.evidence.remember()
}

// maskFindings returns the findings in the revealed answers as they may be shown.
func (t *trial) maskFindings(findings []finding, answers triple[inspector.Detail]) (differences []Difference) {
	if len(findings) == 0 {
		return nil
	}
	docs := mapTriple(answers, func(d inspector.Detail) document { return t.memo.newDocument(d, true) })
	masked := t.memo.compare(docs, nil).findings
	for _, f := range findings[:min(len(findings), maxDifferences)] {
		i := slices.IndexFunc(masked, func(m finding) bool { return m.claim == f.claim && m.Line == f.Line })
		if i < 0 { // the anchor may have a masked word
			i = slices.IndexFunc(masked, func(m finding) bool { return m.Field == f.Field && m.Line == f.Line })
		}
		if i < 0 {
			differences = append(differences, f.hideValues())
			continue
		}
		differences = append(differences, masked[i].Difference)
		if masked[i].Line > 0 { // the next finding in this line is another one
			masked = slices.Delete(masked, i, i+1)
		}
	}
	return differences
}

// hideValues returns the difference of f for values that must not be shown.
func (f finding) hideValues() Difference {
	return Difference{Field: f.Field, Line: f.Line, Was: maskedValue, Now: "another masked value"}
}

// removeRepeats keeps one difference for each place and line, up to maxDifferences. One value can break several claims.
func removeRepeats(all []Difference) (kept []Difference) {
	for _, d := range all {
		isRepeat := func(k Difference) bool { return k.Place() == d.Place() && k.Line == d.Line }
		if len(kept) < maxDifferences && !slices.ContainsFunc(kept, isRepeat) {
			kept = append(kept, d)
		}
	}
	return kept
}
