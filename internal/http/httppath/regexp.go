package httppath

import (
	"regexp"
	"strings"

	"trivet/internal/http/http1"
	"trivet/internal/lazyregexp"
)

// labelGroup begins the name of a submatch that must have a label, whose digits follow. An expression
// cannot say that by itself, so a node of an earlier release accepts any segment there.
const labelGroup = "label_"

// variable matches the parts of a route that do not stand for themselves.
var variable = lazyregexp.New(parameterSyntax + `|\{~[0-9a-f]+\}|\*|` + ellipsis + `$`)

// Regexp returns an expression, for [Match], of the decoded paths that a route stands for. An asterisk stands for any text.
func Regexp(route string) string {
	quote := func(text string) string { return regexp.QuoteMeta(string(http1.AppendUnescaped(nil, []byte(text)))) }
	expr, end := "^", 0
	for _, span := range variable.FindAllStringIndex(route, -1) {
		expr += quote(route[end:span[0]])
		switch part := route[span[0]:span[1]]; {
		case strings.HasPrefix(part, labelStart):
			expr += "(?P<" + labelGroup + strings.Trim(part, labelStart+labelEnd) + ">[^/]+)"
		case part == "*", part == ellipsis, isRest(part):
			expr += ".*"
		default:
			expr += "[^/]+"
		}
		end = span[1]
	}
	return expr + quote(route[end:]) + "$"
}

// Match reports whether path matches re, and has the labels that [Regexp] has put into it.
func Match(re *regexp.Regexp, path []byte) bool {
	if !strings.Contains(re.String(), labelGroup) {
		return re.Match(path)
	}
	submatches := re.FindSubmatch(path)
	for i, text := range submatches {
		digits, isLabel := strings.CutPrefix(re.SubexpNames()[i], labelGroup)
		if isLabel && string(appendHash(nil, text)) != digits {
			return false
		}
	}
	return submatches != nil
}
