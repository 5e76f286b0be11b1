package verdict

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"trivet/internal/http/httppath"
	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

// formatRoute returns the name under which requests are grouped.
func formatRoute(d inspector.Detail) string {
	if operations := parseGraphQL(d); operations != nil {
		return formatOperations(operations)
	}
	if route, ok := findTypedRoute(d); ok {
		return d.Method + " " + route
	}
	return string(httppath.AppendRoute([]byte(d.Method+" "), []byte(d.FullTarget), false))
}

// findTypedRoute returns the route that the user has caught d by. A template or a label that has come
// from top thus keeps its name. A pattern with an asterisk stands for many routes.
func findTypedRoute(d inspector.Detail) (string, bool) {
	path := httppath.AppendPath(nil, []byte(d.FullTarget))
	for _, typed := range d.Routes {
		route := typed[max(strings.IndexByte(typed, '/'), 0):] // without the method
		pattern, err := regexp.Compile(httppath.Regexp(route))
		if err != nil || strings.Contains(route, "*") {
			continue
		}
		// A masked token no longer has its label.
		if httppath.Match(pattern, path) || (inspector.HasPlaceholder(string(path)) && pattern.Match(path)) {
			return route, true
		}
	}
	return "", false
}

// IsRead reports whether the protocol, the service or the user declares that a request changes nothing. Only
// such a request may be repeated, or reach the pod. A name such as "GetCart" declares nothing.
func (rules Rules) IsRead(d inspector.Detail) bool {
	isDeclared := func(route string) bool {
		return slices.ContainsFunc(rules.Reads, func(r ReadRoute) bool { return httppath.Match(r.pattern, []byte(route)) })
	}
	isSafeMethod := slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions}, d.Method)
	if operations := parseGraphQL(d); operations != nil {
		// One path serves all operations, so a declaration of that path says nothing.
		return !slices.ContainsFunc(operations, func(o operation) bool {
			isPersistedRead := o.kind == persistedOperation && (isSafeMethod || isDeclared(o.String()))
			return o.kind != queryOperation && !isPersistedRead
		})
	}
	path := string(httppath.AppendPath(nil, []byte(d.FullTarget)))
	return isSafeMethod || rules.Schema.hasNoSideEffects(d) || isDeclared(formatRoute(d)) || isDeclared(d.Method+" "+path)
}

// MayBeRead reports whether a request that [Rules.IsRead] does not accept can be declared a read. A GraphQL mutation cannot.
func MayBeRead(d inspector.Detail) bool {
	return !slices.ContainsFunc(parseGraphQL(d), func(o operation) bool { return o.kind != queryOperation && o.kind != persistedOperation })
}

// A ReadRoute is a route that the user has declared to be a read.
type ReadRoute struct{ pattern *regexp.Regexp }

var routeSyntax = lazyregexp.New(`^([A-Z]+ /\S*|` + persistedOperation + ` \S+)$`)

// ParseReadRoute parses "METHOD /PATH", "/PATH" for a POST, or "operation NAME" for a persisted GraphQL query.
// The path is as for [httppath.Regexp].
func ParseReadRoute(route string) (ReadRoute, error) {
	if strings.HasPrefix(route, "/") {
		route = http.MethodPost + " " + route
	}
	if !routeSyntax.MatchString(route) {
		return ReadRoute{}, fmt.Errorf("%q is not a route such as 'POST /search' or /shop.Stock/Get", route)
	}
	compiled, err := regexp.Compile(httppath.Regexp(route))
	return ReadRoute{pattern: compiled}, err
}
