package verdict

import (
	"maps"
	"slices"
	"strings"

	"trivet/local/requests/inspector"
)

// maxMemos is the number of bodies, and of comparisons, that a memo holds. A round has two bodies of builds that
// stand still, and each may be masked or revealed. The recording is a fifth.
const maxMemos = 6

// A memo decodes and compares the answers to one request. A difference is confirmed with some twenty answers, which
// mostly repeat two bodies, so the memo does the work for each of those once.
type memo struct {
	rules   Rules
	decoder treeDecoder
	// The latest are first.
	bodies      []*decodedBody
	comparisons []*bodyComparison
}

// A decodedBody is the body of a response as a value for document.body.
type decodedBody struct {
	target, kind, content string
	// cleaned is tree without the ignored parts and those in aside. Both are valid once aside is not nil.
	tree, cleaned any
	aside         aside
}

// recall returns the first of items that matches, or else a new one from create. It makes that the first.
func recall[T any](items *[]T, matches func(T) bool, create func() T) T {
	var item T
	if i := slices.IndexFunc(*items, matches); i >= 0 {
		item = (*items)[i]
		*items = slices.Delete(*items, i, i+1)
	} else {
		item = create()
	}
	*items = slices.Insert((*items)[:min(len(*items), maxMemos-1)], 0, item)
	return item
}

func (m *memo) decodeBody(d inspector.Detail) *decodedBody {
	kind := d.Response.Header.Get("content-type")
	matches := func(b *decodedBody) bool {
		return b.target == d.FullTarget && b.kind == kind && b.content == d.Response.Content
	}
	return recall(&m.bodies, matches, func() *decodedBody {
		return &decodedBody{target: d.FullTarget, kind: kind, content: d.Response.Content, tree: m.rules.decodeBody(d, &m.decoder)}
	})
}

// cleanBody returns the body of d, which it has cleaned.
func (m *memo) cleanBody(d inspector.Detail) *decodedBody {
	b := m.decodeBody(d)
	if b.aside == nil {
		c := cleaner{rules: m.rules, aside: aside{}, isProto: isProtobuf(b.kind)}
		c.needsPaths = m.rules.Ignore != nil || c.isProto || strings.Contains(b.content, "?")
		b.cleaned, _ = c.cleanTree("", b.tree)
		b.aside = c.aside
	}
	return b
}

// A bodyComparison is the comparison of three bodies. It holds for any function that excuses the same findings.
type bodyComparison struct {
	*comparison
	bodies           triple[any]
	excused, counted []finding
}

// compare judges the answer docs.now. excuses is as in [comparison].
func (m *memo) compare(docs triple[document], excuses func(finding) bool) *comparison {
	if excuses == nil {
		excuses = func(finding) bool { return false }
	}
	c := newComparison(excuses)
	for _, name := range listKeys(docs.before.header, docs.now.header, docs.after.header) {
		c.compare(headerPrefix+name, mapTriple(docs, func(d document) any { return getMember(d.header, name) }))
	}
	body := m.compareBodies(mapTriple(docs, func(d document) any { return d.body }), excuses)
	c.findings, c.blind = append(c.findings, body.findings...), body.blind
	maps.Copy(c.changed, body.changed)
	maps.Copy(c.loose, body.loose)
	return c
}

func (m *memo) compareBodies(bodies triple[any], excuses func(finding) bool) *bodyComparison {
	matches := func(c *bodyComparison) bool {
		b := c.bodies
		areSame := isSameTree(b.before, bodies.before) && isSameTree(b.now, bodies.now) && isSameTree(b.after, bodies.after)
		isCounted := func(f finding) bool { return !excuses(f) }
		return areSame && !slices.ContainsFunc(c.counted, excuses) && !slices.ContainsFunc(c.excused, isCounted)
	}
	return recall(&m.comparisons, matches, func() *bodyComparison {
		c := &bodyComparison{bodies: bodies}
		c.comparison = newComparison(func(f finding) bool {
			if excuses(f) {
				c.excused = append(c.excused, f)
				return true
			}
			c.counted = append(c.counted, f)
			return false
		})
		c.compare(wholeBody, bodies)
		return c
	})
}
