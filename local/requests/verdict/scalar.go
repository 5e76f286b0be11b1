package verdict

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/internal/lazyregexp"
)

const (
	// maxClockSkew is how far the clocks of the laptop and the pod may be apart. It is less than the
	// smallest step between time zones.
	maxClockSkew = 5 * time.Minute
	// farFactor is the ratio from which two numbers have another magnitude. It is below the 100 of a
	// wrong unit, and above the usual ratio of two machines' timings.
	farFactor = 50
	// maxTimestampSize is the length in bytes of a time with nanoseconds and a zone.
	maxTimestampSize = len(time.RFC3339Nano)
	// A number is taken for a Unix time if it lies between these, in seconds: the years 2001 and 2096.
	minUnixTime, maxUnixTime = 1e9, 4e9
)

var (
	decimalNumber = lazyregexp.New(`^-?\d+(\.\d+)?([eE][-+]?\d+)?$`)
	// randomToken matches a token, a hash or a key, whose length is a part of its format.
	randomToken = lazyregexp.New(`^[\w+/=-]{16,}$`)
	// madeOfWords matches what only looks like one, such as an ID that begins with the name of a host.
	madeOfWords = lazyregexp.New(`^[a-z]+-[a-z\d-]+$`)
	// wordFormats are the other formats, apart from those of times, that a changing value must keep.
	wordFormats = []*lazyregexp.Regexp{
		decimalNumber,
		lazyregexp.New(`^[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}$`), // UUID
		lazyregexp.New(`^[[:xdigit:]]{16,}$`),
		lazyregexp.New(`^eyJ[\w-]+\.[\w-]+\.[\w-]*$`), // JSON Web Token
		lazyregexp.New(`^https?://`),
	}
	timeLayouts = []string{time.RFC3339, "2006-01-02T15:04:05", "2006-01-02T15:04:05Z0700", time.DateTime, time.RFC1123, time.TimeOnly}
	unixUnits   = []time.Duration{time.Second, time.Millisecond, time.Microsecond, time.Nanosecond}
)

// A timestamp is a value that reads as a time. Its format is empty if the value is none.
type timestamp struct {
	time.Time
	format string
}

func parseTimestamp(s string) timestamp {
	if len(s) > maxTimestampSize {
		return timestamp{}
	}
	if number, ok := parseNumber(s); ok {
		for _, unit := range unixUnits {
			if seconds := number * unit.Seconds(); minUnixTime <= seconds && seconds <= maxUnixTime {
				return timestamp{Time: time.Unix(int64(seconds), 0), format: unit.String()}
			}
		}
		return timestamp{}
	}
	for _, layout := range timeLayouts {
		t, err := time.Parse(layout, s)
		switch {
		case err != nil:
		case strings.Contains(s, "."): // each layout also accepts a fraction of a second
			return timestamp{Time: t, format: layout + " with a fraction"}
		default:
			return timestamp{Time: t, format: layout}
		}
	}
	return timestamp{}
}

func (t timestamp) hasFormatOf(other timestamp) bool {
	return t.format != "" && t.format == other.format
}

// isNear reports whether two machines can give t and other as the present time.
func (t timestamp) isNear(other timestamp) bool {
	return t.hasFormatOf(other) && t.Sub(other.Time).Abs() <= maxClockSkew
}

func mayBeClocks(a, b string) bool { return parseTimestamp(a).isNear(parseTimestamp(b)) }

func parseNumber(s string) (float64, bool) {
	if !decimalNumber.MatchString(s) { // ParseFloat also accepts words such as "inf"
		return 0, false
	}
	number, err := strconv.ParseFloat(s, 64)
	return number, err == nil
}

func isToken(s string) bool { return randomToken.MatchString(s) && !madeOfWords.MatchString(s) }

func areTokensOfOneLength(a, b string) bool { return len(a) == len(b) && isToken(a) && isToken(b) }

// haveCommonFormat reports whether [listBroken] demands more of a word between a and b than that it is not empty.
func haveCommonFormat(a, b string) bool {
	matchesBoth := func(format *lazyregexp.Regexp) bool { return format.MatchString(a) && format.MatchString(b) }
	return parseTimestamp(a).hasFormatOf(parseTimestamp(b)) || areTokensOfOneLength(a, b) || slices.ContainsFunc(wordFormats, matchesBoth)
}

// listBroken returns the properties that two different words have in common, and that the word between them lacks.
func listBroken(words triple[string]) []property {
	if words.now == words.before || words.now == words.after {
		return nil
	}
	if words.now == "" && words.before != "" && words.after != "" {
		return []property{sameFormat}
	}
	if !strings.HasPrefix(words.now, findCommonLink(words.before, words.after)) {
		return []property{sameFormat}
	}
	if times := mapTriple(words, parseTimestamp); times.before.hasFormatOf(times.after) {
		return listBrokenOfTimes(times)
	}
	for _, format := range wordFormats {
		if format.MatchString(words.before) && format.MatchString(words.after) && !format.MatchString(words.now) {
			return []property{sameFormat}
		}
	}
	before, isNumberBefore := parseNumber(words.before)
	after, isNumberAfter := parseNumber(words.after)
	if isNumberBefore && isNumberAfter {
		now, _ := parseNumber(words.now) // it has kept the format
		return listBrokenOfNumbers(min(before, after), now, max(before, after))
	}
	if areTokensOfOneLength(words.before, words.after) && len(words.now) != len(words.before) {
		return []property{sameFormat}
	}
	return nil
}

// findCommonLink returns the start of two links that differ only from the value of a parameter on, or "".
func findCommonLink(a, b string) string {
	common := a[:measureCommonPrefix(a, b)]
	link := common[:strings.LastIndexByte(common, '=')+1]
	if !strings.Contains(link, "?") {
		return ""
	}
	return link
}

func listBrokenOfTimes(times triple[timestamp]) []property {
	isBetween := times.now.After(times.before.Time) == times.now.Before(times.after.Time)
	switch {
	case times.now.format != times.before.format:
		return []property{sameFormat}
	case isBetween || times.now.isNear(times.before) || times.now.isNear(times.after):
		return nil
	}
	return []property{inRange}
}

func listBrokenOfNumbers(low, now, high float64) []property {
	switch {
	case low <= now && now <= high:
		return nil
	case isFar(now, low) && isFar(now, high):
		return []property{sameMagnitude, inRange}
	}
	return []property{inRange}
}

// isFar reports whether x has another sign or magnitude than the baseline's value.
func isFar(x, baseline float64) bool {
	if x == 0 || baseline == 0 { // no ratio exists, and a count of 1 easily becomes 0
		return math.Abs(baseline) > 1
	}
	ratio := x / baseline
	return ratio > farFactor || ratio < 1.0/farFactor
}

func (c *comparison) compareNumbers(at place, numbers triple[json.Number]) {
	words := mapTriple(numbers, func(n json.Number) string { return shorten(n.String(), maxValue) })
	if isEqual(numbers.before, numbers.after) {
		d := Difference{Field: at.field, Was: words.before, Now: words.now}
		c.add(finding{Difference: d, claim: claim{at, sameValue}, maybeClock: mayBeClocks(d.Was, d.Now), was: d.Was, now: d.Now})
		return
	}
	c.noteChange(at, isEqual(numbers.now, numbers.before) || isEqual(numbers.now, numbers.after))
	for _, broken := range listBroken(words) {
		d := Difference{Field: at.field, Was: fmt.Sprintf("%s to %s", words.before, words.after), Now: words.now}
		c.add(finding{Difference: d, claim: claim{at, broken}, was: words.before, now: words.now})
	}
}

// compareSizes compares the sizes of something whose parts come and go.
func (c *comparison) compareSizes(field string, sizes triple[int]) {
	c.compare(field, mapTriple(sizes, func(n int) any { return json.Number(strconv.Itoa(n)) }))
}
