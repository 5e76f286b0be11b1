package verdict

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"

	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

// EarlierBuild is the [Result.Baseline] of a request that was compared with the answers from before an edit in place.
const EarlierBuild = "the earlier build"

// cookieExpiry matches the date in Set-Cookie, which moves with the day of the response.
var cookieExpiry = lazyregexp.New(`(?i)expires=\w+, [^;,]+`)

// earlierEvidence sums up how the build's answers to a read differ from those of the earlier build. The values are
// masked on both sides, as they are in a file.
type earlierEvidence struct {
	// rounds counts the answers that were compared, and findings has the differences that all of them have.
	rounds   int
	findings []finding
	// differed holds the fields in which any answer has differed.
	differed, loose map[string]bool
	masked          []string
	blind           bool
	// stepped is a field of the body that changed once, between the caught response and its repeats.
	stepped string
}

// listEarlierAnswers returns the recording, and the repeats that still answer what it has asked for.
func (t *trial) listEarlierAnswers() []inspector.Detail {
	r := t.request
	repeats := slices.DeleteFunc(slices.Clone(r.Repeats), func(d inspector.Detail) bool { return t.memo.explainStale(r.Detail, d) != "" })
	if r.Status == http.StatusNotModified && len(repeats) > 0 { // only the repeats have a body
		return repeats
	}
	return append([]inspector.Detail{r.Detail}, repeats...)
}

// runAgainstEarlier repeats a read until an answer is like those of the earlier build, or its differences are confirmed.
func (t *trial) runAgainstEarlier(ctx context.Context) (err error) {
	old := t.listEarlierAnswers()
	t.was = old[0]
	if t.was.Status != http.StatusNotModified {
		t.request.MakeUnconditional()
	}
	e := &earlierEvidence{differed: map[string]bool{}, loose: map[string]bool{}}
	t.earlier = e
	first := t.newMaskedDocument(t.was)
	e.masked, e.blind = first.listMasked(), first.body == maskedValue
	var answers []inspector.Detail
	for e.rounds == 0 || ((len(e.findings) > 0 || e.stepped != "") && e.rounds < recurrencesIfChanging) {
		t.now, err = t.build.Send(ctx, t.request)
		if _, canCompare := t.judgeStatus(); err != nil || !canCompare {
			return err
		}
		answers = append(answers, t.now)
		excuses := t.excuseMasked(measureElapsed(old[0], old[len(old)-1], answers[0], t.now).excuses)
		switch {
		case len(old) > 1:
			e.addRound(t.compareWithAll(t.now, old, excuses))
			e.stepped = t.findStep(slices.Concat(old[1:], answers), excuses)
		case len(answers) > 1:
			// A catch does not repeat a request, so only the build can show what varies.
			findings := t.compareWithAll(t.was, answers, func(f finding) bool { return excuses(f.reverse()) })
			for i, f := range findings {
				findings[i] = f.reverse()
			}
			e.addRound(findings)
		}
	}
	return nil
}

// findStep returns a field of the body on which all later answers agree against the caught one, or "". Such
// a field does not vary: the program may have reloaded before the catch had repeated the request.
func (t *trial) findStep(later []inspector.Detail, excuses func(finding) bool) string {
	scratch := trial{rules: t.rules, memo: t.memo, earlier: &earlierEvidence{loose: map[string]bool{}}}
	for _, f := range scratch.compareWithAll(t.was, later, func(f finding) bool { return excuses(f.reverse()) }) {
		if !strings.HasPrefix(f.Field, headerPrefix) { // caches and cookies treat a first request differently
			return f.Field
		}
	}
	return ""
}

func (t *trial) newMaskedDocument(d inspector.Detail) document {
	doc := t.memo.newDocument(d, true)
	if cookies, ok := doc.header["set-cookie"].(string); ok {
		doc.header["set-cookie"] = cookieExpiry.ReplaceAllString(cookies, "expires")
	}
	return doc
}

// compareWithAll returns the findings in which an answer lacks what all the others, at least two, have in common.
func (t *trial) compareWithAll(answer inspector.Detail, others []inspector.Detail, excuses func(finding) bool) (findings []finding) {
	docs := triple[document]{before: t.newMaskedDocument(others[0]), now: t.newMaskedDocument(answer)}
	for i, other := range others[1:] {
		docs.after = t.newMaskedDocument(other)
		c := t.memo.compare(docs, excuses)
		maps.Copy(t.earlier.loose, c.loose)
		for at := range c.changed { // an answer that has one of several values proves little
			t.earlier.loose[at.field] = true
		}
		t.earlier.blind = t.earlier.blind || c.blind
		if i == 0 {
			findings = c.findings
		} else {
			findings = keepCommon(findings, c.findings)
		}
	}
	return findings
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

func (e *earlierEvidence) addRound(findings []finding) {
	for _, f := range findings {
		e.differed[f.Field] = true
	}
	if e.rounds > 0 {
		findings = keepCommon(findings, e.findings)
	}
	e.findings = findings
	e.rounds++
}

// judge completes the result.
func (e *earlierEvidence) judge(result *Result) {
	for _, f := range e.findings {
		result.Differences = append(result.Differences, f.Difference)
		delete(e.differed, f.Field)
	}
	maps.DeleteFunc(e.loose, func(field string, _ bool) bool { return isExpectedToVary(field) })
	result.Differences = removeRepeats(result.Differences)
	result.Loose = slices.Sorted(maps.Keys(e.loose))
	result.Sporadic = slices.Sorted(maps.Keys(e.differed))
	result.Masked = e.masked
	switch {
	case result.Differences != nil:
	case e.stepped != "":
		result.NotChecked = e.stepped + " changed during the catch, as if your edit had loaded then; catch again on the earlier build"
	case e.blind:
		result.NotChecked = "the whole body is masked, or changes with each response"
	}
}
