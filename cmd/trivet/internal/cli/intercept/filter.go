package intercept

import (
	"regexp"
	"strings"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/internal/render"
)

// FilterOptions holds the flags that select requests.
type FilterOptions struct{ headers, routes, methods, keys []string }

// AddFlags defines the flags.
func (o *FilterOptions) AddFlags(f *pflag.FlagSet) {
	f.StringArrayVarP(&o.headers, "header", "H", nil, "Take only requests with the header `'NAME: VALUE'`; a value such as '^a.*' is a regular expression (repeatable)")
	f.StringArrayVar(&o.routes, "route", nil, "Take only requests for this `path`, such as '/api/*' or 'GET /order/{id}' (repeatable)")
	f.StringArrayVarP(&o.methods, "method", "X", nil, "Take only requests with this `method` (repeatable)")
	f.StringArrayVar(&o.keys, "key", nil, "Take only requests whose W3C baggage contains trivet=`KEY`")
}

// Parse returns the filter that the flags describe, or a usage error.
func (o *FilterOptions) Parse() (client.HTTPFilter, error) {
	filter := client.HTTPFilter{Methods: o.methods}
	var routeMethod string
	for n, route := range o.routes {
		method, path := splitRoute(route)
		// A filter pairs each of its methods with each of its paths.
		if (n > 0 && method != routeMethod) || (method != "" && len(o.methods) > 0) {
			return filter, render.Usagef("all routes must have the same methods").WithHint("give --route only paths, and name the methods with -X")
		}
		routeMethod, filter.Paths = method, append(filter.Paths, pathPattern(path))
	}
	if routeMethod != "" {
		filter.Methods = []string{routeMethod}
	}
	for _, key := range o.keys {
		// An unset shell variable must not turn the intercept into one of the whole port.
		if key == "" || filter.Key != "" {
			return filter, render.Usagef("--key takes one value, which must not be empty")
		}
		filter.Key = key
	}
	for _, text := range o.headers {
		name, value, err := splitHeader(text)
		switch {
		case err != nil:
			return filter, err
		case filter.Headers[name] != "":
			return filter, render.Usagef("--header %s is repeated", name).WithHint("to accept several values, use '%s=^(a|b)$'", name)
		case filter.Headers == nil:
			filter.Headers = map[string]string{}
		}
		if !looksLikeRegexp(value) {
			value = client.ExactValue(value)
		}
		filter.Headers[name] = value
	}
	return filter, nil
}

// filterOptions adds --wiretap to the flags of a filter.
type filterOptions struct {
	FilterOptions
	wiretap bool
}

func (o *filterOptions) addFlags(f *pflag.FlagSet) {
	o.AddFlags(f)
	f.BoolVar(&o.wiretap, "wiretap", false, "Receive copies, and let the application respond")
}

// apply sets the filter and wiretap fields of spec.
func (o *filterOptions) apply(spec *client.InterceptSpec) (err error) {
	spec.Wiretap = o.wiretap
	spec.Filter, err = o.Parse()
	return err
}

// splitRoute parses PATH or, as "trivet top" prints it, "METHOD PATH".
func splitRoute(route string) (method, path string) {
	if method, path, ok := strings.Cut(route, " /"); ok && !strings.ContainsAny(method, "/:*") {
		return strings.ToUpper(strings.TrimSpace(method)), "/" + path
	}
	return "", route
}

// placeholder matches a quoted {id}, which stands for one segment of a path.
var placeholder = regexp.MustCompile(`\\\{\w+\\\}`)

// pathPattern converts a route to an element of [client.HTTPFilter.Paths].
func pathPattern(path string) string {
	if start, ok := strings.CutSuffix(path, "/..."); ok { // "trivet top" has shortened it
		path = start + "/*"
	}
	quoted := regexp.QuoteMeta(path)
	if !strings.HasPrefix(path, "/") || !placeholder.MatchString(quoted) {
		return path
	}
	return ":path-regex:^" + strings.ReplaceAll(placeholder.ReplaceAllString(quoted, "[^/]+"), `\*`, ".*") + "$"
}

// splitHeader parses NAME=VALUE or, as in curl, "NAME: VALUE".
func splitHeader(text string) (name, value string, err error) {
	if i := strings.IndexAny(text, "=:"); i >= 0 {
		name, value = strings.ToLower(strings.TrimSpace(text[:i])), strings.TrimSpace(text[i+1:])
	}
	if name == "" || value == "" {
		return "", "", render.Usagef("invalid --header %q: must be 'NAME: VALUE'", text).WithHint("for example -H 'x-dev: me'")
	}
	return name, value, nil
}

// looksLikeRegexp is false for e-mail addresses, host names and versions.
func looksLikeRegexp(value string) bool {
	return strings.ContainsAny(value, `^$*?()[]{}|\`) || strings.Contains(value, ".+")
}

// describeTraffic summarizes a filter, the wiretap option and the conditions of a catch. It returns
// "" for none of them.
func describeTraffic(filter string, wiretap bool, catch string) string {
	if catch != "" {
		return strings.TrimSuffix("catch: "+catch+", "+filter, ", ")
	}
	if wiretap {
		return strings.TrimSuffix("wiretap: "+filter, ": ")
	}
	return filter
}
