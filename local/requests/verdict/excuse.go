package verdict

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"trivet/internal/lazyregexp"
)

// A Rule is a rule of thumb, by its reason.
type Rule string

const (
	ruleServer      Rule = "it describes the server or its compression"
	ruleValidator   Rule = "its value can follow from a file's time"
	ruleTiming      Rule = "it is named like a duration"
	ruleRequestID   Rule = "its value names or counts the request"
	ruleCacheBuster Rule = "a version, time or hash in a link to a static file"
	ruleMapOrder    Rule = "without reflection, the list looks like a map"
	ruleGateway     Rule = "a gateway may have added it for the browser"
	ruleNotRecorded Rule = "the recording may have left it out"
	ruleClock       Rule = "a time that has moved with the clock"
	ruleRandom      Rule = "it looks random, and is new in each of your build's responses"
	ruleCounter     Rule = "it rises with each request, and its name or the recordings suggest a counter"
	ruleSigned      Rule = "a signed token with the same content, or one against forgery"
	ruleRandomWrite Rule = "it looks random, and a write is not repeated to see whether it varies"
)

// An Excuse is a difference that a rule of thumb has let pass, without evidence that the baseline varies in the same way.
type Excuse struct {
	// Field and Line are as in [Difference]. Links to static files have no Line.
	Field string `json:"field"`
	Line  int    `json:"line,omitempty"`
	Rule  Rule   `json:"rule"`
}

// An aside has a digest of the values that each rule has kept out of the comparison of a field.
type aside map[Excuse]digest

func (a aside) add(field string, rule Rule, value string) {
	e := Excuse{Field: field, Rule: rule}
	a[e] = a[e].then(digestText(value))
}

// excuse records that rule, unless it is empty, has excused f. It reports whether it has.
func (t *trial) excuse(f finding, rule Rule) bool {
	if rule != "" {
		t.excused[Excuse{Field: f.Field, Line: f.Line, Rule: rule}] = true
	}
	return rule != ""
}

// excuseSkew spares the baseline the rounds that would show a time of expiry to run with its clock.
func (t *trial) excuseSkew(f finding) bool { return isSkewedExpiry(f) && t.excuse(f, ruleClock) }

// excuseAside records the differences in what the documents have set aside.
func (t *trial) excuseAside(docs triple[document]) {
	for _, doc := range []document{docs.before, docs.now} {
		for e := range doc.aside {
			values := mapTriple(docs, func(d document) digest { return d.aside[e] })
			isSeenToVary := values.before != values.after && strings.HasPrefix(e.Field, headerPrefix)
			if values.now != values.before && values.now != values.after && !isSeenToVary {
				t.excused[e] = true
			}
		}
	}
}

// listExcused returns the excuses, sorted, for the fields that have none of differences.
func (t *trial) listExcused(differences []Difference) []Excuse {
	maps.DeleteFunc(t.excused, func(e Excuse, _ bool) bool {
		return slices.ContainsFunc(differences, func(d Difference) bool { return d.Field == e.Field && d.Line == e.Line })
	})
	return slices.SortedFunc(maps.Keys(t.excused), func(a, b Excuse) int {
		return cmp.Or(cmp.Compare(a.Field, b.Field), a.Line-b.Line, cmp.Compare(a.Rule, b.Rule))
	})
}

// minRandomBytes is the length from which a word can look random.
const minRandomBytes = 8

var (
	// randomPart matches what words, numbers and dates lack: letters and digits in turn, a long run without a
	// break, or cases in turn.
	randomPart = lazyregexp.New(`[a-zA-Z]\d+[a-zA-Z]|\d[a-su-zA-SU-Z]+\d|\d[a-zA-Z]{2,}\d|\d{15}|[a-z]{20}|[A-Z]{20}|` +
		`[a-z][A-Z]{2}[a-z]|[A-Z][a-z][A-Z][a-z]?[A-Z]`)
	// durationName matches the end of a text that names a duration.
	durationName = lazyregexp.New(`(?i)(took|elapsed|duration|latency|(up|run|response|process(ing)?|query)[_-]?time)[\w-]*\W*(value\W*)?$`)
	// counterName is its counterpart for a number that counts requests.
	counterName = lazyregexp.New(`(?i)(views?|visits?|hits|requests|counter|seq(uence)?|(view|visit|hit|request)_?count)\W*(value\W*)?$`)
	// duration matches a number with an optional unit of time.
	duration = lazyregexp.New(`^\d+(\.\d+)?([eE]-?\d+)?([mµun]?s)?\.?$`)
)

// looksGenerated tells an ID, a version or a time from a word such as "undefined".
func looksGenerated(value string) bool {
	return strings.ContainsAny(value, "0123456789") || randomPart.MatchString(value)
}

// areRandom reports whether two words look like the results of one generator.
func areRandom(a, b string) bool {
	// What links have in common says nothing about their tokens.
	start := strings.LastIndexAny(strings.TrimRight(a[:measureCommonPrefix(a, b)], "="), "/=") + 1
	if min(len(a), len(b)) < minRandomBytes || parseTimestamp(a).format != "" || parseTimestamp(b).format != "" {
		return false
	}
	isFirstRandom, isSecondRandom := randomPart.MatchString(a[start:]), randomPart.MatchString(b[start:])
	// One token in some hundred looks like a word by chance.
	return (isFirstRandom && isSecondRandom) || (len(a) == len(b) && (isFirstRandom || isSecondRandom))
}

// areDurations reports whether a finding is between two numbers that are named like durations.
func areDurations(f finding) bool {
	return isNamed(f, durationName) && duration.MatchString(f.was) && duration.MatchString(f.now)
}

// isNamed reports whether name matches the field of a finding, or the text before it.
func isNamed(f finding, name *lazyregexp.Regexp) bool {
	return name.MatchString(f.Field) || name.MatchString(f.context)
}

// findWordRule returns the rule that find gives for f. For a phrase, it needs one for each word that differs.
func findWordRule(f finding, find func(finding) Rule) (rule Rule) {
	was, now := splitText(f.was), splitText(f.now)
	if len(was) != len(now) {
		return ""
	}
	for i := range was {
		if was[i] == now[i] {
			continue
		}
		f.was, f.now = was[i], now[i]
		found := find(f)
		if found == "" {
			return ""
		}
		if rule == "" || rule == ruleClock { // which is the least doubtful
			rule = found
		}
	}
	return rule
}
