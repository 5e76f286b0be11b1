package verdict

import (
	"slices"
	"strings"
	"time"

	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

const (
	// clockFace is the time after which a time of day can look the same.
	clockFace = 12 * time.Hour
	// maxLookBack is how long before the present a time can be that moves with it, such as the start of "the last year".
	maxLookBack = 400 * 24 * time.Hour
)

var (
	// timePart matches a time of day, a number, a word or any other character.
	timePart = lazyregexp.New(`(?s)\d\d?:\d\d(:\d\d(\.\d+)?)?|\d{10}\.\d+|\d+|[ap]\.m\.|\pL+|.`)
	// calendarLayouts are the parts of a date.
	calendarLayouts = []string{"2006", "01", "1", "Jan", "January", "02", "2", "Mon", "Monday"}
	// clockLayouts has the resolution of each form of a time of day.
	clockLayouts = map[string]time.Duration{"15:04": time.Minute, time.TimeOnly: time.Second}
)

// elapsed is the time between a recording and the answers of the build. Repeats cannot show all that
// changes in that time: a clock without seconds stands still during them.
type elapsed struct {
	// from is the start of the first answer, and to the end of the last.
	from, to time.Time
	// least is the shortest time between two answers of different builds.
	least time.Duration
}

func measureElapsed(old, firstNew, lastNew inspector.Detail) elapsed {
	return elapsed{
		from: old.Start, to: lastNew.Start.Add(lastNew.Duration),
		least: firstNew.Start.Sub(old.Start) - old.Duration,
	}
}

// isDrift reports whether a finding is about a number that is known to move, and has only gone on or started again.
func isDrift(f finding) bool {
	// A list that has lost nearly all of its items is still wrong.
	isOutOfRange := f.claim.property == inRange || (f.claim.property == sameMagnitude && !isSize(f.Field))
	return isOutOfRange && parseTimestamp(f.was).format == ""
}

// explains reports whether the passing of time explains a finding.
func (e elapsed) explains(f finding) bool {
	if f.was == f.now || f.claim.property == sameFormat {
		return false
	}
	// Without a year nearby, a number that goes from 2 to 3 overnight is no date.
	isInDate := strings.Contains(f.Was, e.from.Format("2006"))
	isExplained := func(was, now string) bool {
		isLaterDate := isInDate && e.areReadings(was, now, calendarLayouts...)
		return was == now || e.hasAdvanced(was, now) || e.areReadings(was, now, "PM") || isLaterDate
	}
	return e.hasAdvanced(f.was, f.now) ||
		slices.EqualFunc(timePart.FindAllString(f.was, -1), timePart.FindAllString(f.now, -1), isExplained)
}

// isSize reports whether a [Difference.Field] is a number of items or lines.
func isSize(field string) bool {
	return strings.HasPrefix(field, "the length of ") || field == "the number of lines"
}

// hasAdvanced reports whether two times are as far apart as the answers. That holds in any zone, and for a time of expiry.
func (e elapsed) hasAdvanced(was, now string) bool {
	most := e.to.Sub(e.from) + time.Second // a catch learns of a request a little late
	for layout, resolution := range clockLayouts {
		a, errWas := time.Parse(layout, was)
		b, errNow := time.Parse(layout, now)
		if errWas == nil && errNow == nil {
			excess := (b.Sub(a) - (e.least - resolution)) % clockFace
			return (excess+clockFace)%clockFace <= most-e.least+2*resolution
		}
	}
	a, b := parseTimestamp(was), parseTimestamp(now)
	step := b.Sub(a.Time)
	isRecent := e.from.Sub(a.Time) < maxLookBack // an older one is stored, or is just a large number
	return a.hasFormatOf(b) && isRecent && e.least-time.Second <= step && step <= most+time.Second
}

// areReadings reports whether one of the layouts gives the two words for the times of the answers.
func (e elapsed) areReadings(was, now string, layouts ...string) bool {
	return slices.ContainsFunc(layouts, func(layout string) bool {
		reads := func(word string, t time.Time) bool {
			return strings.EqualFold(strings.ReplaceAll(word, ".", ""), t.Format(layout))
		}
		return (reads(was, e.from.Local()) && reads(now, e.to.Local())) || (reads(was, e.from.UTC()) && reads(now, e.to.UTC()))
	})
}
