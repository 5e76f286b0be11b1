// This file compares the build with one answer: a recording, or a baseline's answer to a write.
//
// The build's repeated answers show what varies now, but an edit may have caused that. So the comparison has two
// steps. The old answer must have what the build's answers have in common. And each of those must have what the old
// answer has in common with its twins, which are the other recordings of the same request. Without a twin, that is
// all of it, apart from what a rule of thumb excuses.

package verdict

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"
	"unicode/utf8"

	"trivet/internal/output/render"
	"trivet/local/requests/inspector"
)

// EarlierBuild is the [Result.Baseline] of a request that was compared with the answers from before an edit in place.
const EarlierBuild = "the earlier build"

// The build answers a read fewAnswers times to show what varies, and manyAnswers times if those may agree by chance.
const fewAnswers, manyAnswers = 4, 8

// runAgainstRecording sends a read once, and again if it matters what varies.
func (t *trial) runAgainstRecording(ctx context.Context) error {
	if t.rules.Earlier && t.was.Status != http.StatusNotModified {
		t.request.MakeUnconditional()
	}
	for wanted := 1; len(t.answers) < wanted; {
		var err error
		t.now, err = t.build.Send(ctx, t.request)
		if _, canCompare := t.judgeStatus(); err != nil || !canCompare {
			return err
		}
		t.answers = append(t.answers, t.now)
		switch n := len(t.answers); {
		case n == 1 && (t.rules.Earlier || t.hasDifference()):
			wanted = fewAnswers
		case n == fewAnswers && t.hasDifference():
			wanted = manyAnswers
		}
	}
	return nil
}

// hasDifference reports whether the answers so far have a difference, which further ones could show to vary.
func (t *trial) hasDifference() bool {
	defer clear(t.excused)
	return slices.ContainsFunc(t.listViews(), func(v *view) bool { return len(v.findDifferences()) > 0 })
}

// judgeByOneAnswer completes the result.
func (t *trial) judgeByOneAnswer(result *Result) {
	views := t.listViews()
	masked := views[0]
	t.excuseAside(triple[document]{before: masked.old, now: masked.docs[0], after: masked.old})
	for _, v := range views {
		result.Differences = v.appendDifferences(result.Differences, v.findDifferences())
	}
	loose, isBlind, unknown := map[string]bool{}, false, ""
	for _, v := range views {
		if result.Differences != nil {
			break
		}
		unexplained := v.findUnexplained()
		if len(v.twins) > 0 { // they have shown that it did not vary
			result.Differences = v.appendDifferences(nil, unexplained)
		} else if len(unexplained) > 0 {
			unknown = cmp.Or(unknown, unexplained[0].Field)
		}
		maps.Copy(loose, v.loose)
		isBlind = isBlind || v.isBlind
	}
	result.Differences = removeRepeats(result.Differences)
	maps.DeleteFunc(loose, func(field string, _ bool) bool { return isExpectedToVary(field) })
	result.Loose = slices.Sorted(maps.Keys(loose))
	_, hasRealValues := t.revealOld()
	if !hasRealValues {
		content := t.was.Response.Content
		result.Masked = masked.old.listMasked(!utf8.ValidString(content) || strings.ContainsRune(content, 0))
	}
	switch {
	case result.Differences != nil:
	case !hasRealValues && masked.old.body == maskedValue:
		result.NotChecked = "the whole body is masked in " + result.Baseline
	case isBlind:
		result.NotChecked = "your build answers with another body each time"
	case unknown != "":
		result.NotChecked = unknown + " varies in your build, and nothing shows that it did before"
		result.Varies = true
	}
}

// revealOld returns the old answer without masking, and whether this machine has its real values.
func (t *trial) revealOld() (inspector.Detail, bool) {
	if t.baseline != nil {
		return reveal(t.was), true
	}
	if t.revealed == nil {
		d, ok := t.request.RevealRecording()
		t.revealed, t.hasRealValues = &d, ok
	}
	return *t.revealed, t.hasRealValues
}

func reveal(d inspector.Detail) inspector.Detail {
	if d.Masked {
		return d.Reveal()
	}
	return d
}

// A view compares the answers to a request, all masked or all revealed. The second kind only adds what the masks hide.
type view struct {
	*trial
	isRevealed bool
	// recording is the old answer. old is its document, and docs has those of the build's answers.
	recording inspector.Detail
	old       document
	docs      []document
	elapsed   elapsed

	// twins and loose are set by findUnexplained. loose holds the fields in which the twins vary.
	twins []document
	loose map[string]bool
	// isBlind is set if the build's bodies have nothing in common.
	isBlind bool
	// The remaining fields are nil until their first use. others is the result of listOthers, and known has the parts of
	// the words in those and in the request. The last two hold the places at which a number rises.
	others                            []inspector.Detail
	known                             map[string]bool
	risingInBuild, risingInRecordings map[place]bool
}

// listViews returns the masked view, and then the revealed one if that is known and shows more.
func (t *trial) listViews() []*view {
	answers := t.answers
	if answers == nil {
		answers = []inspector.Detail{t.now}
	}
	views := []*view{t.newView(t.was, answers, false)}
	old, hasRealValues := t.revealOld()
	if hasRealValues && (old.Response.Content != t.was.Response.Content || views[0].old.listMasked(false) != nil) {
		views = append(views, t.newView(old, answers, true))
	}
	return views
}

func (t *trial) newView(old inspector.Detail, answers []inspector.Detail, isRevealed bool) *view {
	v := &view{trial: t, isRevealed: isRevealed, recording: old, old: t.memo.newDocument(old, false), loose: map[string]bool{}}
	v.elapsed = measureElapsed(old, answers[0], answers[len(answers)-1])
	for _, answer := range answers {
		if isRevealed {
			answer = reveal(answer)
		}
		doc := t.memo.newDocument(answer, false)
		if t.was.Response.Partial { // a redirect, whose body and its type are not known
			t.excused[Excuse{Field: wholeBody, Rule: ruleNotRecorded}] = true
			doc.body = v.old.body
			delete(doc.header, "content-type")
			delete(v.old.header, "content-type")
		}
		v.docs = append(v.docs, doc)
	}
	return v
}

// findDifferences returns the findings in which the old answer lacks what the build's answers have in common.
func (v *view) findDifferences() []finding {
	if len(v.docs) == 1 {
		return v.compareOnlyAnswer()
	}
	c := v.compareWithAll(v.old, v.docs, func(f finding) bool { return v.excuseSteady(f.reverse()) })
	v.isBlind = c.blind
	return render.Map(c.findings, finding.reverse)
}

// compareOnlyAnswer is findDifferences for one answer. A write is not repeated, so only its twins can show what varies.
func (v *view) compareOnlyAnswer() []finding {
	olds := []document{v.old, v.old}
	if v.answers == nil && v.baseline == nil {
		olds = append(olds, v.listTwins()...)
	}
	c := v.compareWithAll(v.docs[0], olds, v.excuseSteady)
	maps.Copy(v.loose, c.loose)
	return c.findings
}

// findUnexplained returns the findings in which one of the build's several answers differs from the old one, although
// no twin does.
func (v *view) findUnexplained() (findings []finding) {
	if len(v.docs) == 1 {
		return nil
	}
	v.twins = v.listTwins()
	olds := append([]document{v.old}, v.twins...)
	if len(v.twins) == 0 {
		olds = append(olds, v.old)
	}
	excuses := func(f finding) bool { return v.excuseSteady(f) || v.excuse(f, findWordRule(f, v.findVaryingRule)) }
	for _, doc := range v.docs {
		c := v.compareWithAll(doc, olds, excuses)
		maps.Copy(v.loose, c.loose)
		findings = append(findings, c.findings...)
	}
	return findings
}

// compareWithAll returns the findings in which an answer lacks what all the others, at least two, have in common.
func (v *view) compareWithAll(answer document, others []document, excuses func(finding) bool) *comparison {
	all := newComparison(nil)
	for i, other := range others[1:] {
		c := v.memo.compare(triple[document]{before: others[0], now: answer, after: other}, excuses)
		maps.Copy(all.loose, c.loose)
		for at := range c.changed { // an answer that has one of several values proves little
			all.loose[at.field] = true
		}
		all.blind = all.blind || c.blind
		if i == 0 {
			all.findings = c.findings
		} else {
			all.findings = keepCommon(all.findings, c.findings)
		}
	}
	return all
}

// listTwins returns the other answers of the old build to the same request.
func (v *view) listTwins() (twins []document) {
	for _, d := range append(v.readRecordings(v.siblings.listTwins(v.request)), v.listRepeats()...) {
		twins = append(twins, v.memo.newDocument(d, false))
	}
	return twins
}

// listRepeats returns those of [inspector.Request.Repeats] that the view can use.
func (v *view) listRepeats() []inspector.Detail {
	return slices.DeleteFunc(slices.Clone(v.request.Repeats), func(d inspector.Detail) bool {
		return v.isRevealed || d.Status != v.was.Status || v.memo.explainStale(v.was, d) != ""
	})
}

// listOthers returns some other recordings of the route.
func (v *view) listOthers() []inspector.Detail {
	if v.others == nil {
		v.others = v.readRecordings(v.siblings.listOfRoute(v.request))
	}
	return v.others
}

// readRecordings returns the recordings of requests as the view shows them, as far as it can. The result is not nil.
func (v *view) readRecordings(requests []*inspector.Request) []inspector.Detail {
	recordings := []inspector.Detail{}
	for _, r := range requests {
		if !v.isRevealed {
			recordings = append(recordings, r.Detail)
		} else if d, ok := r.RevealRecording(); ok {
			recordings = append(recordings, d)
		}
	}
	return recordings
}

// appendDifferences adds findings as they may be shown, for the fields and lines that differences lacks.
func (v *view) appendDifferences(differences []Difference, findings []finding) []Difference {
	shown := differences
	for _, f := range findings[:min(len(findings), maxDifferences)] {
		isShown := func(d Difference) bool { return d.Field == f.Field && d.Line == f.Line }
		switch {
		case slices.ContainsFunc(shown, isShown):
		case v.isRevealed:
			differences = append(differences, f.hideValues())
		default:
			differences = append(differences, f.Difference)
		}
	}
	return differences
}

// reverse returns f as seen from the other build.
func (f finding) reverse() finding {
	f.Was, f.Now = f.Now, f.Was
	f.was, f.now = f.now, f.was
	f.Missing, f.Extra = f.Extra, f.Missing
	return f
}

// keepCommon removes the findings that have no counterpart among others.
func keepCommon(findings, others []finding) []finding {
	return slices.DeleteFunc(findings, func(f finding) bool {
		return !slices.ContainsFunc(others, func(o finding) bool {
			// A random word next to a difference can change its anchor and its extent.
			overlaps := f.Line == o.Line && (strings.Contains(f.was, o.was) || strings.Contains(o.was, f.was))
			return f.Field == o.Field && (f.claim.place == o.claim.place || overlaps)
		})
	})
}
