package verdict

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

var (
	// staticLink matches the extension and the query of a link to a static file.
	staticLink = lazyregexp.New(`\.(avif|s?css|eot|gif|ico|jpe?g|m?[jt]sx?|[ot]tf|png|svg|vue|wasm|webmanifest|webp|woff2?)` +
		`\?[\w.=&;%-]+`)
	// cacheBuster matches a parameter of such a link that differs in each checkout: a version, a Unix time or a hash,
	// under a name that says so or under none. Any other parameter, such as a user or the width of an image, can be wrong.
	cacheBuster = lazyregexp.New(`^(amp;)?((v|ver|version|rev)=[\w.]+(-[\w.]+)?|v?\d+(\.\d+)+|` +
		`([_mst]=|ts=|m?time=|timestamp=)?1\d{9}(\d{3}|\.\d+)?|(h=|hash=)[[:xdigit:]]{5,}|\d*[a-f][\da-f]{7,})$`)
	// paddedDay matches the space with which ctime pads a day, and which would shift the words of a later date.
	paddedDay = lazyregexp.New(` ( \d \d\d:\d\d:\d\d )`)
)

// A cleaner takes out of one response what the user has named, and what a rule of thumb sets aside.
type cleaner struct {
	rules Rules
	aside aside
	// needsPaths is unset if no field will be named, which saves the work of spelling out their paths.
	needsPaths bool
	// isProto is set for a body of protobuf.
	isProto bool
}

// cleanText returns a string at path, or a whole body if that is empty, without the parts that are not compared.
func (c cleaner) cleanText(path, text string) string {
	for _, i := range c.rules.Ignore {
		if !i.isName || path == "" {
			rest := i.pattern.ReplaceAllString(text, "")
			i.matched, text = i.matched || rest != text, rest
		}
	}
	// Most strings have none of these, and a search by a regular expression is slow.
	if strings.Contains(text, "  ") {
		text = paddedDay.ReplaceAllString(text, "$1")
	}
	if strings.Contains(text, "?") {
		text = staticLink.ReplaceAllStringFunc(text, func(link string) string { return c.removeCacheBusters(path, link) })
	}
	if inspector.HasPlaceholder(text) { // its number depends on those before it
		text = inspector.Placeholder.ReplaceAllString(text, maskedValue)
	}
	return text
}

func (c cleaner) removeCacheBusters(path, link string) string {
	file, query, _ := strings.Cut(link, "?")
	var kept []string
	for parameter := range strings.SplitSeq(query, "&") {
		if cacheBuster.MatchString(parameter) && looksGenerated(parameter) {
			c.aside.add(cmp.Or(path, wholeBody), ruleCacheBuster, parameter)
		} else {
			kept = append(kept, parameter)
		}
	}
	return strings.TrimSuffix(file+"?"+strings.Join(kept, "&"), "?")
}

// cleanTree returns v, which is at path, without the parts that are not compared. It copies what it changes.
func (c cleaner) cleanTree(path string, v any) (_ any, changed bool) {
	switch v := v.(type) {
	case string:
		if cleaned := c.cleanText(path, v); cleaned != v {
			return cleaned, true
		}
	case []any:
		if cleaned := c.cleanList(path, v); cleaned != nil {
			return cleaned, true
		}
	case map[string]any:
		if cleaned := c.cleanObject(path, v); cleaned != nil {
			return cleaned, true
		}
	}
	return v, false
}

// cleanList returns nil if there is nothing to change.
func (c cleaner) cleanList(path string, list []any) (cleaned []any) {
	items := cmp.Or(path, ".") + "[]"
	if c.isProto && path != "" && !slices.ContainsFunc(list, func(v any) bool { return !isMapEntry(v) }) {
		cleaned = c.sortMapEntries(items, list)
		list = cleaned
	}
	for i, item := range list {
		if item, changed := c.cleanTree(items, item); changed {
			if cleaned == nil {
				cleaned = slices.Clone(list)
			}
			cleaned[i] = item
		}
	}
	return cleaned
}

// sortMapEntries returns a sorted copy of what may be a map, which protobuf sends as a list in any order.
func (c cleaner) sortMapEntries(items string, entries []any) []any {
	for _, entry := range entries {
		c.aside.add("the order of "+items, ruleMapOrder, fmt.Sprint(entry.(map[string]any)["1"]))
	}
	return slices.SortedFunc(slices.Values(entries), func(a, b any) int { return strings.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
}

// cleanObject returns nil if there is nothing to change.
func (c cleaner) cleanObject(path string, object map[string]any) (cleaned map[string]any) {
	edit := func() map[string]any {
		if cleaned == nil {
			cleaned = maps.Clone(object)
		}
		return cleaned
	}
	for key, member := range object {
		field := "." // it matters only that this is not the whole body
		if c.needsPaths {
			field = joinField(path, key)
		}
		if c.rules.isIgnored(func(name string) bool { return namesField(name, field) }) {
			delete(edit(), key)
		} else if member, changed := c.cleanTree(field, member); changed {
			edit()[key] = member
		}
	}
	return cleaned
}
