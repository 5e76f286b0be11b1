package httppath

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"trivet/internal/lazyregexp"
)

const (
	// MaxTemplateBytes limits all templates of a workload together, with a separator for each.
	MaxTemplateBytes = 15 << 10
	// maxTemplate limits one template, in bytes.
	maxTemplate = 256
)

// parameterSyntax matches {name} and {name...}.
const parameterSyntax = `\{[\pL\pN_-]+(\.\.\.)?\}`

var parameter = lazyregexp.New(parameterSyntax)

// Templates holds routes such as /users/{name}/posts. A parameter stands for a segment or a part of one, and a final
// {name...} for the rest of the path. Where several templates match, the first segment in which they differ decides:
// text comes before a parameter. The zero value and nil are empty.
type Templates struct {
	root templateNode
	list []string
	size int // bytes
}

// A templateNode stands for the first segments of some templates.
type templateNode struct {
	// route is the template that ends here, and rest the one that goes on with {name...}.
	route, rest string
	literals    map[string]*templateNode
	// parameters is ordered by the length of the text around them, the longest first.
	parameters []parameterEdge
}

type parameterEdge struct {
	before, after string
	next          *templateNode
}

// ParseTemplates returns the valid templates of a list, and an error that describes the first invalid one.
func ParseTemplates(list []string) (t *Templates, first error) {
	t = new(Templates)
	for _, template := range list {
		err := checkTemplate(template)
		if err == nil && t.size+len(template) >= MaxTemplateBytes {
			err = fmt.Errorf("a workload's routes may have %d KiB in all", MaxTemplateBytes>>10)
		}
		if err == nil {
			err = t.Add(template)
		}
		if err != nil && first == nil {
			first = fmt.Errorf("invalid route %.64q: %w", template, err)
		}
	}
	return t, first
}

func checkTemplate(template string) error {
	isUnprintable := func(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) || r == utf8.RuneError }
	switch {
	case !strings.HasPrefix(template, "/"):
		return errors.New("it must be a path that starts with /, without a method or a host")
	case len(template) > maxTemplate:
		return fmt.Errorf("it has more than %d bytes", maxTemplate)
	case strings.ContainsAny(template, "?#;"):
		return errors.New("a route has no ?, # or ;")
	case strings.ContainsFunc(template, isUnprintable):
		return errors.New("it has a space or a control character; write a space as %20")
	case strings.Contains(template, "*"):
		return errors.New("write {name} for one segment, and {name...} for the rest of the path")
	case strings.Contains(template, "/:"), strings.ContainsAny(parameter.ReplaceAllString(template, ""), "{}<>[]"):
		return errors.New("write a parameter as {name}")
	}
	for text := range strings.SplitSeq(template, "/") {
		if strings.Count(text, "{") > 1 {
			return errors.New("a segment can have only one parameter")
		}
	}
	last := template[strings.LastIndexByte(template, '/')+1:]
	if n := strings.Count(template, "...}"); n > 1 || (n == 1 && !isRest(last)) {
		return errors.New("{name...} must be the whole last segment")
	}
	return nil
}

func isRest(text string) bool { return strings.HasPrefix(text, "{") && strings.HasSuffix(text, "...}") }

// Add adds a route, which must start with a slash. It fails if another has the same paths.
func (t *Templates) Add(route string) error {
	n := &t.root
	place := &n.route
	for text := range bytes.SplitSeq(AppendPath(nil, []byte(route))[1:], []byte("/")) {
		if isRest(string(text)) {
			place = &n.rest
			break
		}
		n = n.ensureChild(string(text))
		place = &n.route
	}
	switch *place {
	case "":
		*place, t.list, t.size = route, append(t.list, route), t.size+len(route)+1
	case route:
	default:
		return fmt.Errorf("it has the same paths as %s", *place)
	}
	return nil
}

func (n *templateNode) ensureChild(text string) *templateNode {
	parts := parameter.Split(text, 2)
	if len(parts) < 2 {
		return n.ensureLiteral(text)
	}
	edge := parameterEdge{parts[0], parts[1], new(templateNode)}
	for _, known := range n.parameters {
		if known.before == edge.before && known.after == edge.after {
			return known.next
		}
	}
	n.parameters = append(n.parameters, edge)
	slices.SortStableFunc(n.parameters, func(a, b parameterEdge) int {
		return cmp.Compare(len(b.before)+len(b.after), len(a.before)+len(a.after))
	})
	return edge.next
}

func (n *templateNode) ensureLiteral(text string) *templateNode {
	if n.literals == nil {
		n.literals = make(map[string]*templateNode)
	}
	if n.literals[text] == nil {
		n.literals[text] = new(templateNode)
		// A caller's node, which does not know the template, has recorded the label.
		if s := parseSegment([]byte(text)); s.kind == unsure || s.kind == token {
			n.literals[string(s.appendTo(nil))] = n.literals[text]
		}
	}
	return n.literals[text]
}

// String returns the templates, separated by spaces.
func (t *Templates) String() string {
	if t == nil {
		return ""
	}
	return strings.Join(t.list, " ")
}

// Find returns the template for a route that was named without t, or "".
func (t *Templates) Find(route string) string {
	template, _ := t.match([]byte(route), strings.HasSuffix(route, ellipsis))
	return template
}

// match takes a path from [AppendPath]. If isCut is set, its last segment is not known, and others may follow.
func (t *Templates) match(path []byte, isCut bool) (template string, ok bool) {
	if t == nil || len(path) == 0 {
		return "", false
	}
	template = t.root.match(path[1:], isCut)
	return template, template != ""
}

// match visits no node twice, so its time is bounded by the size of the templates.
func (n *templateNode) match(path []byte, isCut bool) string {
	text, rest, more := bytes.Cut(path, []byte("/"))
	if isCut && !more {
		return n.rest
	}
	follow := func(next *templateNode) string {
		switch {
		case next == nil:
			return ""
		case more:
			return next.match(rest, isCut)
		}
		return next.route
	}
	if template := follow(n.literals[string(text)]); template != "" {
		return template
	}
	for _, p := range n.parameters {
		if !p.matches(text) {
			continue
		}
		if template := follow(p.next); template != "" {
			return template
		}
	}
	return n.rest
}

func (p parameterEdge) matches(text []byte) bool {
	end := len(text) - len(p.after)
	return end > len(p.before) && string(text[:len(p.before)]) == p.before && string(text[end:]) == p.after
}
