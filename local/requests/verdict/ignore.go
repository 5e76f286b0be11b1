package verdict

import (
	"regexp"
	"strings"

	"trivet/internal/lazyregexp"
)

var (
	// nameList matches the values of --ignore that are not regular expressions.
	nameList = lazyregexp.New(`^([\pL\pN_.,:/%@$-]|\[\])+$`)
	// fieldEscaper keeps a path usable in a nameList.
	fieldEscaper = strings.NewReplacer(",", "%2C", `"`, "%22", "\n", "%0A", " ", "%20")
	// numberedPath matches a path in a protobuf message without a schema.
	numberedPath = lazyregexp.New(`^(\.\d+(\[\])?)+$`)
)

// An Ignore is something that the user wants left out of all comparisons.
type Ignore struct {
	value string
	// isName is set if value can name a field or a header. pattern then matches it as a word of a text body.
	isName  bool
	pattern *regexp.Regexp
	matched bool
}

// ParseIgnores parses regular expressions for text, and comma-separated lists of names. A name is that
// of a header, a path such as ".items[].id", or the end of a path such as "id".
func ParseIgnores(values []string) (ignores []*Ignore, _ error) {
	for _, value := range values {
		if !nameList.MatchString(value) {
			pattern, err := regexp.Compile(value)
			if err != nil {
				return nil, err
			}
			ignores = append(ignores, &Ignore{value: value, pattern: pattern})
			continue
		}
		for name := range strings.FieldsFuncSeq(value, func(r rune) bool { return r == ',' }) {
			ignores = append(ignores, &Ignore{value: name, isName: true, pattern: regexp.MustCompile(`\b` + regexp.QuoteMeta(name) + `\b`)})
		}
	}
	return ignores, nil
}

// isIgnored reports whether a name of the user's matches. It also records which do.
func (rules Rules) isIgnored(matches func(name string) bool) (ignored bool) {
	for _, i := range rules.Ignore {
		if i.isName && matches(i.value) {
			i.matched, ignored = true, true
		}
	}
	return ignored
}

// namesField reports whether name is the path of a field, or its end. It may leave out each "[]".
func namesField(name, field string) bool {
	name = strings.TrimSuffix(name, "[]")
	if strings.HasPrefix(name, ".") && numberedPath.MatchString(name) { // without a schema, a repeated field is no list if it occurs once
		name = strings.ReplaceAll(name, "[]", "")
	}
	matches := func(path string) bool { return path == name || strings.HasSuffix(path, "."+name) }
	return matches(field) || matches(strings.ReplaceAll(field, "[]", ""))
}

func joinField(path, key string) string { return path + "." + fieldEscaper.Replace(key) }
