package verdict

import (
	"encoding/json"
	"fmt"
	"hash/crc32"
	"maps"
	"math/big"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"
)

const (
	// maxValue is the number of characters shown of a value.
	maxValue = 100
	// maskedValue is shown in place of a credential.
	maskedValue = "*masked*"
	// maskedBytes is a part of what takes the place of a credential in a binary body.
	maskedBytes = "****"
	// wholeBody is the Field of a body that has no fields, or that differs as a whole.
	wholeBody = "body"
	// headerPrefix begins the Field of a header.
	headerPrefix = "header "
)

// A Difference is a part of a response that is not as in the baseline, or not as expected.
type Difference struct {
	// Field is "status", "header NAME", "body", a path in a JSON or protobuf body such as ".items[].price",
	// "the order of" or "the length of" and the path of a list, or "the number of lines".
	Field string `json:"field"`
	// Line is the number of the line in a body of text, from 1.
	Line int `json:"line,omitempty"`
	// Was and Now are shortened and masked. Expected takes the place of Was for an unexpected status.
	Was      string `json:"was,omitempty"`
	Expected string `json:"expected,omitempty"`
	Now      string `json:"now"`
	// Missing is the number of a list's items that the build lacks, and Was is then the first of them.
	// Extra is the number that only the build has, and Now is then the first.
	Missing int `json:"missing,omitempty"`
	Extra   int `json:"extra,omitempty"`

	// context is the text before the difference, without its digits.
	context string
}

// Place is the same for the differences at the same place in the responses of one route.
func (d Difference) Place() string {
	if d.Extra > 0 { // a list can both lack items and have others
		return d.Field + " (extra)"
	}
	return d.Field + d.context
}

// A property is something that two answers of the baseline can have in common, and that the build must then keep.
type property int

const (
	sameValue     property = iota
	sameWords              // the words that stay in a string that changes
	sameFormat             // the type of a value that changes, and its form, such as that of a UUID
	inRange                // a number or a time lies between the two
	sameMagnitude          // a number is not far from the two
	noItemMissing
	noItemExtra
)

// A place is a part of a response that can be found again in the next one.
type place struct {
	field string
	// anchor tells the parts of a body of text apart. It has the words before the part.
	anchor string
}

// A claim says that the answers to a request have a property at a place. Two answers can suggest a claim by
// chance, so each is tested separately: a random number breaks inRange, and still keeps sameMagnitude.
type claim struct {
	place
	property property
}

// A finding is a claim that one answer breaks.
type finding struct {
	Difference
	claim claim
	// maybeClock is set if the values are times, and no further apart than the clocks of two machines can be.
	maybeClock bool
	// was and now are the words or numbers that differ, without their context. They are empty for other values.
	was, now string
}

// A triple holds the same part of three successive answers. The baseline has given before and after.
type triple[T any] struct{ before, now, after T }

func mapTriple[T, U any](t triple[T], f func(T) U) triple[U] {
	return triple[U]{before: f(t.before), now: f(t.now), after: f(t.after)}
}

// as asserts the type of three values.
func as[T any](t triple[any]) triple[T] { return mapTriple(t, func(v any) T { return v.(T) }) }

// absent stands for a field or an item that a response lacks.
type absent struct{}

// A comparison judges one answer by the two between which it was given.
type comparison struct {
	// findings has the first one of each claim, and each one of a body of text.
	findings []finding
	// changed holds the places at which the baseline's two answers disagree, other than by a random token.
	changed map[place]bool
	// loose holds the fields in which the answer equals neither of the two, so that only some properties were compared.
	loose map[string]bool
	// blind is set if the two bodies have nothing in common that could be compared.
	blind bool

	// indexes has the position in findings of each claim.
	indexes map[claim]int
	// excuses reports whether a finding does not count. It may be nil.
	excuses func(finding) bool
}

func newComparison(excuses func(finding) bool) *comparison {
	return &comparison{changed: map[place]bool{}, loose: map[string]bool{}, indexes: map[claim]int{}, excuses: excuses}
}

func (c *comparison) compare(field string, v triple[any]) {
	if !areAllEqual(v) {
		c.compareUnequal(field, v)
	}
}

func areAllEqual(v triple[any]) bool { return isEqual(v.before, v.now) && isEqual(v.before, v.after) }

func (c *comparison) compareUnequal(field string, v triple[any]) {
	at := place{field: field}
	switch types := mapTriple(v, reflect.TypeOf); {
	case types.before != types.after:
		c.noteChangeWithoutClaim(at, v)
		return
	case types.now != types.before:
		c.addValues(claim{at, sameFormat}, v)
		return
	}
	switch v.before.(type) {
	case map[string]any:
		c.compareObjects(field, as[map[string]any](v))
	case []any:
		c.compareLists(field, as[[]any](v))
	case string:
		c.compareText(field, as[string](v))
	case json.Number:
		c.compareNumbers(at, as[json.Number](v))
	default:
		if isEqual(v.before, v.after) {
			c.addValues(claim{at, sameValue}, v)
		} else {
			c.noteChangeWithoutClaim(at, v)
		}
	}
}

// noteChange records that the baseline's answers disagree at a place. matches says that the build has one of the two values.
func (c *comparison) noteChange(at place, matches bool) {
	c.changed[at] = true
	if !matches {
		c.loose[at.field] = true
	}
}

// noteChangeWithoutClaim is like noteChange, for two values that have nothing in common.
func (c *comparison) noteChangeWithoutClaim(at place, v triple[any]) {
	matches := isEqual(v.now, v.before) || isEqual(v.now, v.after)
	c.noteChange(at, matches)
	if at.field == wholeBody && !matches {
		c.blind = true
	}
}

func (c *comparison) add(f finding) {
	i, isRepeated := c.indexes[f.claim]
	switch {
	case c.excuses != nil && c.excuses(f):
	case !isRepeated || f.Line > 0:
		c.indexes[f.claim] = len(c.findings)
		c.findings = append(c.findings, f)
	case c.findings[i].maybeClock && !f.maybeClock: // the item that no clock explains is the better example
		c.findings[i] = f
	}
}

func (c *comparison) addValues(broken claim, v triple[any]) {
	c.add(finding{claim: broken, Difference: Difference{Field: broken.field, Was: formatValue(v.before), Now: formatValue(v.now)}})
}

func (c *comparison) compareObjects(field string, objects triple[map[string]any]) {
	path := strings.TrimPrefix(field, wholeBody)
	keysChange := !maps.EqualFunc(objects.before, objects.after, func(_, _ any) bool { return true })
	if keysChange {
		c.compareSizes("the length of "+joinField(path, "*"), mapTriple(objects, func(o map[string]any) int { return len(o) }))
	}
	for _, key := range listKeys(objects.before, objects.now, objects.after) {
		members := mapTriple(objects, func(o map[string]any) any { return getMember(o, key) })
		isInBoth := members.before != absent{} && members.after != absent{}
		if keysChange && !isInBoth { // the keys may be data, such as fresh IDs
			c.noteChangeWithoutClaim(place{field: joinField(path, "*")}, members)
		} else if !areAllEqual(members) {
			c.compareUnequal(joinField(path, key), members)
		}
	}
}

// listKeys returns the keys that any of the objects has, sorted.
func listKeys(objects ...map[string]any) (keys []string) {
	for i, object := range objects {
		for key := range object {
			if _, isInFirst := objects[0][key]; i == 0 || !isInFirst {
				keys = append(keys, key)
			}
		}
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

func getMember(object map[string]any, key string) any {
	if v, ok := object[key]; ok {
		return v
	}
	return absent{}
}

// isEqual also accepts two spellings of a number.
func isEqual(a, b any) bool {
	x, isNumberX := a.(json.Number)
	y, isNumberY := b.(json.Number)
	if !isNumberX || !isNumberY || x == y {
		return isSameTree(a, b)
	}
	roughX, _ := x.Float64()
	roughY, _ := y.Float64()
	if roughX != roughY {
		return false
	}
	first, okFirst := new(big.Rat).SetString(string(x))
	second, okSecond := new(big.Rat).SetString(string(y))
	return okFirst && okSecond && first.Cmp(second) == 0
}

func formatValue(v any) string {
	switch v := v.(type) {
	case absent:
		return "absent"
	case blob:
		return fmt.Sprintf("%d bytes with the checksum %08x", len(v), crc32.ChecksumIEEE([]byte(v)))
	}
	var out strings.Builder
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(v) // it has only the types of JSON
	return shorten(strings.TrimSpace(out.String()), maxValue)
}

func shorten(s string, characters int) string {
	if utf8.RuneCountInString(s) > characters {
		return fmt.Sprintf("%.*s…", characters, s)
	}
	return s
}
