package intercept

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/internal/http/httppath"
	"trivet/internal/output/render"
	"trivet/local/session"
)

// FilterOptions holds the flags that select requests.
type FilterOptions struct{ headers, routes, methods, keys []string }

// AddFlags defines the flags.
func (o *FilterOptions) AddFlags(f *pflag.FlagSet) {
	f.StringArrayVarP(&o.headers, "header", "H", nil,
		"Intercept only requests with the header `'NAME: VALUE'`; a value that starts with ^ is a regular expression (repeatable)")
	f.StringArrayVar(&o.routes, "route", nil,
		"Intercept requests for this `path`, such as '/api/*' or 'GET /order/{id}', "+
			"from all callers unless you add -H or --key (repeatable)")
	f.StringArrayVarP(&o.methods, "method", "X", nil,
		"Intercept requests with this `method`, from all callers unless you add -H or --key (repeatable)")
	f.StringArrayVar(&o.keys, "key", nil,
		"Intercept only requests that carry this `KEY`, as in the header 'trivet: KEY'; "+
			"use a team's shared key, or '"+session.OwnKey+"' for your own")
}

// Parse returns the filter that the flags describe, or a usage error.
func (o *FilterOptions) Parse() (client.HTTPFilter, error) {
	filter := client.HTTPFilter{Methods: o.methods}
	if err := o.addRoutes(&filter); err != nil {
		return filter, err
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
		if !strings.HasPrefix(value, "^") {
			value = client.ExactValue(value)
		}
		filter.Headers[name] = value
	}
	return filter, nil
}

// addRoutes adds the paths of --route to filter, and their method if they name one.
func (o *FilterOptions) addRoutes(filter *client.HTTPFilter) error {
	var routeMethod string
	for n, route := range o.routes {
		method, path := splitRoute(route)
		// A filter pairs each of its methods with each of its paths.
		if (n > 0 && method != routeMethod) || (method != "" && len(o.methods) > 0) {
			return render.Usagef("all routes must have the same methods").
				WithHint("give --route only paths, and name the methods with -X")
		}
		routeMethod = method
		filter.Paths = append(filter.Paths, PathPattern(path))
	}
	if routeMethod != "" {
		filter.Methods = []string{routeMethod}
	}
	return nil
}

// conditionFlags are the flags of [FilterOptions].
var conditionFlags = []string{"header", "route", "method", "key"}

// filterOptions holds the flags that choose the traffic of an intercept.
type filterOptions struct {
	FilterOptions
	all, wiretap bool
}

func (o *filterOptions) addFlags(f *pflag.FlagSet) {
	f.BoolVar(&o.all, "all", false, "Intercept the traffic of all callers; required if the port is not HTTP")
	o.AddFlags(f)
	f.BoolVar(&o.wiretap, "wiretap", false, "Receive copies of everyone's requests, and let the pod respond")
}

// apply sets the filter and wiretap fields of spec, whose ports must be set. See takesOwn.
func (o *filterOptions) apply(spec *client.InterceptSpec) (err error) {
	spec.Wiretap = o.wiretap
	spec.Filter, err = o.Parse()
	isUDP := func(p client.PortMapping) bool { return strings.HasSuffix(strings.ToUpper(p.Remote), "/UDP") }
	hasUDP := isUDP(client.PortMapping{Remote: spec.Port}) || slices.ContainsFunc(spec.ExtraPorts, isUDP)
	switch {
	case err != nil:
		return err
	case o.all && spec.Filter.String() != "":
		return render.Usagef("--all cannot be used with -H, --route, -X or --key").
			WithHint("omit --all to take only the requests that match")
	case spec.Replace && !o.all:
		return render.Usagef("--replace pauses the container for every caller, so it needs --all").
			WithHint("omit --replace to leave the others alone, or add --all if nobody else depends on this workload")
	case hasUDP && o.takesOwn(*spec):
		return render.Usagef("UDP has no header to tell your traffic from that of others").
			WithHint("add --all to take every caller's traffic")
	}
	return nil
}

// takesOwn reports whether spec needs the user's key, because no flag chooses its traffic.
// Copies harm nobody, so a wiretap needs none.
func (o *filterOptions) takesOwn(spec client.InterceptSpec) bool {
	return spec.LocalPort != 0 && !o.all && !o.wiretap && spec.Filter.String() == ""
}

// splitRoute parses PATH or, as "trivet top" prints it, "METHOD PATH".
func splitRoute(route string) (method, path string) {
	if method, path, ok := strings.Cut(route, " /"); ok && !strings.ContainsAny(method, "/:*") {
		return strings.ToUpper(strings.TrimSpace(method)), "/" + path
	}
	return "", route
}

// PathPattern converts a route to an element of [client.HTTPFilter.Paths].
func PathPattern(path string) string {
	if start, ok := strings.CutSuffix(path, "/…"); ok { // "trivet top" has shortened it
		path = start + "/*"
	}
	// The filter refuses a query, and a path without its slash. It sees the decoded path.
	if !strings.HasPrefix(path, "/") || strings.Contains(path, "?") || !strings.ContainsAny(path, "{%") {
		return path
	}
	return ":path-regex:" + httppath.Regexp(path)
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
