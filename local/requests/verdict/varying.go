// This file applies the rules of thumb to the findings of a comparison with one answer.

package verdict

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"unicode"

	"trivet/local/requests/inspector"
)

// excuseSteady reports whether a finding does not count even if all of the build's answers have it.
func (v *view) excuseSteady(f finding) bool {
	switch {
	case isDrift(f), v.isMaskOfOther(f):
		return true
	case v.baseline == nil && v.excuse(f, findExportRule(v.request, f)):
		return true
	case v.elapsed.explains(f) || isSkewedExpiry(f):
		return v.excuse(f, ruleClock)
	}
	return v.excuse(f, findWordRule(f, v.findSteadyRule))
}

// isMaskOfOther reports whether a finding is in a value that the recording masks only because another request of
// its file has shown it to be a credential. The revealed view compares it, or else it is listed as masked.
func (v *view) isMaskOfOther(f finding) bool {
	before, after, isMasked := strings.Cut(f.was, maskedValue)
	fits := len(f.now) >= len(f.was) && strings.HasPrefix(f.now, before) && strings.HasSuffix(f.now, after)
	return v.request.MasksOthers && isMasked && fits
}

// findSteadyRule returns the rule that excuses a word even if it is the same in all of the build's answers, or "".
func (v *view) findSteadyRule(f finding) Rule {
	isWrite := v.answers == nil
	switch {
	case v.elapsed.explains(f):
		return ruleClock
	case v.isRevealed && v.isRenewedToken(f):
		return ruleSigned
	case isWrite && (v.isRevealed || isExpectedToVary(f.Field)) && v.isFresh(f):
		return ruleRandomWrite
	}
	return ""
}

// findVaryingRule returns the rule that excuses a word which varies in the build, or "".
func (v *view) findVaryingRule(f finding) Rule {
	switch rule := v.findSteadyRule(f); {
	case rule != "":
		return rule
	case v.isFresh(f):
		return ruleRandom
	case areDurations(f) && !v.wasConstant(f):
		return ruleTiming
	case v.isCounter(f):
		return ruleCounter
	}
	return ""
}

// wasConstant reports whether the twins show that the number of a finding is no measurement. A small one often
// repeats by chance.
func (v *view) wasConstant(f finding) bool {
	const minTwins, minDigits = 2, 2
	return len(v.twins) >= minTwins && len(f.was) >= minDigits
}

// isFresh reports whether the old word of a finding looks as if it was made for that one response.
func (v *view) isFresh(f finding) bool {
	if !areRandom(f.was, f.now) {
		return false
	}
	if v.known == nil {
		v.known = map[string]bool{}
		addParts(v.known, v.recording.FullTarget, v.recording.Request)
		for _, other := range v.listOthers() {
			addParts(v.known, "", other.Response)
		}
	}
	return slices.ContainsFunc(splitParts(f.was), func(part string) bool { return !v.known[part] })
}

// splitParts returns the runs of letters and digits in a text, which are the same however it is quoted.
func splitParts(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}

// addParts adds the results of splitParts for a target and a message to parts.
func addParts(parts map[string]bool, target string, m inspector.Message) {
	texts := []string{target, m.Content}
	for _, f := range m.Header {
		texts = append(texts, f.Value)
	}
	for _, text := range texts {
		for _, part := range splitParts(text) {
			parts[part] = true
		}
	}
}

// isCounter reports whether a number rises with each of the build's answers, and either is named like a counter
// or has risen with each recording of the route.
func (v *view) isCounter(f finding) bool {
	if _, ok := parseNumber(f.was); !ok {
		return false
	}
	if v.risingInBuild == nil {
		v.risingInBuild = findRising(v.docs)
	}
	switch {
	case !v.risingInBuild[f.claim.place]:
		return false
	case isNamed(f, counterName) && len(v.twins) == 0:
		return true
	case len(v.listOthers()) < minCounted || strings.Contains(v.recording.FullTarget, "/"+f.was):
		return false
	case v.risingInRecordings == nil:
		v.risingInRecordings = findRising(v.listInOrder())
	}
	return v.risingInRecordings[f.claim.place]
}

// listInOrder returns the old answer and the other recordings of the route, from the earliest.
func (v *view) listInOrder() (docs []document) {
	recordings := append([]inspector.Detail{v.recording}, v.listOthers()...)
	slices.SortFunc(recordings, func(a, b inspector.Detail) int {
		return cmp.Or(a.Start.Compare(b.Start), len(a.ID)-len(b.ID), strings.Compare(a.ID, b.ID)) // a file has only milliseconds
	})
	for _, d := range recordings {
		docs = append(docs, v.memo.newDocument(d, false))
	}
	return docs
}

// findRising returns the places at which a number is higher in each of several documents than in the one before.
func findRising(docs []document) (rising map[place]bool) {
	for i := 1; i < len(docs); i++ {
		higher := map[place]bool{}
		// The memo of the trial is in the middle of a comparison.
		for _, f := range new(memo).compare(triple[document]{before: docs[i-1], now: docs[i], after: docs[i-1]}, nil).findings {
			was, isFirstNumber := parseNumber(f.was)
			now, isSecondNumber := parseNumber(f.now)
			if isFirstNumber && isSecondNumber && now > was {
				higher[f.claim.place] = true
			}
		}
		if i == 1 {
			rising = higher
		}
		maps.DeleteFunc(rising, func(at place, _ bool) bool { return !higher[at] })
	}
	return rising
}
