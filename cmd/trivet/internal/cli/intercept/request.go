package intercept

import (
	"cmp"
	"strings"

	"trivet/internal/http/http1"
	"trivet/internal/output/render"
)

// ParseRequest returns the request that values of --method, --route and --header describe. method
// may be empty.
func ParseRequest(method, route string, headers []string) (*http1.Request, error) {
	routeMethod, path := splitRoute(route)
	if !strings.HasPrefix(path, "/") {
		return nil, render.Usagef("invalid --route %q: the path must start with /", route)
	}
	req := &http1.Request{Method: []byte(cmp.Or(strings.ToUpper(method), routeMethod, "GET")), Target: []byte(path)}
	for _, text := range headers {
		name, value, err := splitHeader(text)
		if err != nil {
			return nil, err
		}
		req.Fields = append(req.Fields, http1.Field{Name: []byte(name), Value: []byte(value)})
	}
	return req, nil
}
