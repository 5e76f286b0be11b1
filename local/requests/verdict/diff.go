package verdict

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/big"
	"net/netip"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"trivet/local/requests/inspector"
)

// maxValue is the number of characters shown of a value.
const maxValue = 60

// A Difference is a part of a response that is not as it was recorded or expected.
type Difference struct {
	// Field is "status", "body", or a path in a JSON body such as ".items[].price".
	Field string `json:"field"`
	// Was and Now are shortened and masked. Expected takes the place of Was for an unexpected status.
	Was      string `json:"was,omitempty"`
	Expected string `json:"expected,omitempty"`
	Now      string `json:"now"`

	volatile bool // both values look like times or IDs
}

var (
	// idName and durationName match the paths of fields that usually have an ID or a duration.
	idName       = regexp.MustCompile(`([a-z](Id|ID)|(?i:[._-]id|uuid|guid|nonce|etag))(\[\])?$`)
	durationName = regexp.MustCompile(`([a-z](Time|Ms)|(?i:[._-](ms|time|took)|duration|elapsed|latency|uptime))$`)
	// volatileValue matches a date with a time, a UUID, a hexadecimal ID, a ULID, and a Unix time from 2017 to 2033.
	volatileValue = regexp.MustCompile(`^(.{0,12}\d{4}.{1,12}\d\d:\d\d:\d\d.{0,30}|(\w+[_=-])?([[:xdigit:]-]{16,}|[0-9A-Z]{26})|1[5-9]\d{8}(\d{3}){0,3}(\.\d+)?)$`)
	// token matches text that may be a random ID, and jumble the pairs of characters that are rare in words.
	token  = regexp.MustCompile(`^[\w+=-][\w+/=-]{11,}$`)
	jumble = regexp.MustCompile(`[a-z][A-Z\d]|[A-Z]\d|\d[A-Za-z]`)
	// fieldEscaper keeps a path usable in a comma-separated list.
	fieldEscaper = strings.NewReplacer(",", "%2C", `"`, "%22", "\n", "%0A")
)

// compareBodies compares JSON by field, text by line, and other data by byte.
func compareBodies(was, now string, ignore []string) []Difference {
	if was == now {
		return nil
	}
	if json.Valid([]byte(was)) && json.Valid([]byte(now)) {
		r := &reporter{ignore: ignore}
		// cmp would align similar elements, and report one with several changes as removed.
		byIndex := cmp.Transformer("index", func(list []any) map[int]any { return maps.Collect(slices.All(list)) })
		cmp.Equal(decodeJSON(was), decodeJSON(now), byIndex, cmp.Reporter(r))
		return r.found
	}
	if binary := !utf8.ValidString(was) || strings.ContainsRune(was, 0); binary {
		return []Difference{{Field: "body", Was: fmt.Sprint(len(was), " bytes"), Now: fmt.Sprintf("%d bytes that differ from offset %d", len(now), commonPrefix(was, now))}}
	}
	for line := 1; was != "" || now != ""; line++ {
		a, b := firstLine(was), firstLine(now)
		if !matchMasked(a, b) {
			start := max(0, commonPrefix(a, b)-maxValue/2)
			return []Difference{{Field: "body", Was: fmt.Sprintf("%.*q in line %d", maxValue, a[start:], line), Now: fmt.Sprintf("%.*q", maxValue, b[start:])}}
		}
		was, now = was[len(a):], now[len(b):]
	}
	return nil
}

func firstLine(s string) string { return strings.SplitAfterN(s, "\n", 2)[0] }

func commonPrefix(a, b string) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// matchMasked reports whether now equals was, in which a placeholder stands for any word.
func matchMasked(was, now string) bool {
	literals := inspector.Placeholder.Split(was, -1)
	if len(literals) < 2 {
		return was == now
	}
	for i := range literals {
		literals[i] = regexp.QuoteMeta(literals[i])
	}
	matches, _ := regexp.MatchString(`^`+strings.Join(literals, `[^\s"<>&]*`)+`$`, now) // if it is too large, they differ
	return matches
}

func decodeJSON(valid string) (v any) {
	d := json.NewDecoder(strings.NewReader(valid))
	d.UseNumber()
	_ = d.Decode(&v)
	return v
}

// A reporter collects the differences that cmp finds between two JSON documents.
type reporter struct {
	ignore []string
	path   cmp.Path
	found  []Difference
}

func (r *reporter) PushStep(s cmp.PathStep) { r.path = append(r.path, s) }
func (r *reporter) PopStep()                { r.path = r.path[:len(r.path)-1] }

func (r *reporter) Report(result cmp.Result) {
	was, now := r.path.Last().Values()
	bothExist := was.IsValid() && now.IsValid()
	if result.Equal() || (bothExist && isEquivalent(was.Interface(), now.Interface())) {
		return
	}
	field := ""
	for _, step := range r.path {
		index, ok := step.(cmp.MapIndex)
		switch {
		case !ok:
			continue
		case index.Key().Kind() == reflect.Int:
			field += "[]"
		default:
			field += "." + fieldEscaper.Replace(index.Key().String())
		}
		if field[0] != '.' { // the document is an array
			field = "." + field
		}
		if slices.ContainsFunc(r.ignore, func(name string) bool { return field == name || strings.HasSuffix(field, "."+name) }) {
			return
		}
	}
	if field == "" {
		field = "body"
	}
	// A value that disappears or changes its type is a change in the program.
	sameType := bothExist && reflect.TypeOf(was.Interface()) == reflect.TypeOf(now.Interface())
	volatile := sameType && field != "body" && isVolatile(field, fmt.Sprint(was), fmt.Sprint(now))
	r.found = append(r.found, Difference{Field: field, Was: shorten(formatValue(was)), Now: shorten(formatValue(now)), volatile: volatile})
}

// isVolatile reports whether two values of a field look as if they change without a change in the
// program. A name alone never decides, because a wrong ID or time is also a common bug.
func isVolatile(field, was, now string) bool {
	const largeID, randomID = 1e4, 1e9
	isID := idName.MatchString(field)
	isGenerated := func(s string) bool {
		first, _, _ := strings.Cut(s, ",") // proxies make lists of addresses
		_, notIP := netip.ParseAddr(first)
		jumbles := len(jumble.FindAllString(s, 4))
		isRandom := token.MatchString(s) && (jumbles == 4 || (isID && jumbles > 1))
		return notIP == nil || isRandom || volatileValue.MatchString(s)
	}
	a, errA := strconv.ParseFloat(was, 64)
	b, errB := strconv.ParseFloat(now, 64)
	switch {
	case isGenerated(was) && isGenerated(now):
		return true
	case errA != nil || errB != nil:
		return false
	case isID:
		return (a >= largeID && b > a) || min(a, b) >= randomID
	}
	return durationName.MatchString(field) && strings.Contains(was+now, ".") // a measurement
}

// isEquivalent reports whether two values differ only in masking or in the spelling of a number.
func isEquivalent(was, now any) bool {
	switch was := was.(type) {
	case string:
		text, isText := now.(string)
		if was != "" && inspector.Placeholder.FindString(was) == was {
			return now != nil && now != "" // a value of any type is masked as a string, unless it is empty
		}
		return isText && matchMasked(was, text)
	case json.Number:
		number, _ := now.(json.Number)
		a, okA := new(big.Rat).SetString(string(was))
		b, okB := new(big.Rat).SetString(string(number))
		return okA && okB && a.Cmp(b) == 0
	}
	return false
}

func formatValue(v reflect.Value) string {
	if !v.IsValid() {
		return "absent"
	}
	var out strings.Builder
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(v.Interface()) // it came from JSON
	return strings.TrimSpace(out.String())
}

func shorten(s string) string {
	if utf8.RuneCountInString(s) > maxValue {
		return fmt.Sprintf("%.*s...", maxValue, s)
	}
	return s
}
