package intercept

import (
	"os"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/http/httpfilter"
	"trivet/internal/http/httppath"
	"trivet/internal/output/render"
)

func TestFilterFlags(t *testing.T) {
	for args, want := range map[string]string{
		"--header X-User=a+b@c.d":             "x-user=a+b@c.d",
		"--header a:b=c --header d=^e.*":      "a=b=c, d~^e.*",
		"--key k --method put --route /api/*": "key=k, method=PUT, path=/api/*",
		"--header a=":                         "must be 'NAME: VALUE'",
		"-H a:_b -X get":                      "a=b, method=GET",
		"--route get_/order/{id}.json":        `method=GET, path~^/order/[^/]+\.json$`,
		"--route /a/{id}/… --route /b/…":      "path~^/a/[^/]+/.*$ or path=/b/*",
		"--route GET_/a --route POST_/b":      "the same methods",
		"--route GET_/a -X POST":              "the same methods",
		"--route /a/{id}?b=c":                 "do not see the query",
		"--header a=1 --header A=2":           "is repeated",
		"--key=":                              "must not be empty",
		"--route=":                            "missing /",
		"--method=":                           "missing text",
	} {
		var o filterOptions
		flags := pflag.NewFlagSet("", pflag.PanicOnError)
		o.addFlags(flags)
		_ = flags.Parse(render.Map(strings.Fields(args), strings.NewReplacer("_", " ").Replace))
		spec := client.InterceptSpec{Name: "a", Workload: "a", LocalPort: 1}
		err := o.apply(&spec)
		if err == nil {
			err = spec.Validate()
		}
		if (err == nil && spec.Filter.String() != want) || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("%s: filter %q, %v; want %q", args, spec.Filter, err, want)
		}
	}
}

func TestValuesAreLiteral(t *testing.T) {
	for _, c := range []struct{ value, route, match, other string }{
		{value: "auth0|123", match: "auth0|123", other: "auth0|999"},
		{value: "Mozilla/5.0 (X11; Linux)", match: "Mozilla/5.0 (X11; Linux)", other: "Mozilla/5.0 X11; Linux"},
		{value: "*/*", match: "*/*", other: "a/b"},
		{value: "$2a$10[", match: "$2a$10[", other: "x$2a$10["},
		{value: "^a.*", match: "abc", other: "^a.*"},
		{route: "/caf%C3%A9/a%20b", match: "/caf%C3%A9/a%20b", other: "/caf%C3%A9/a%2520b"},
		{route: "/a%2A", match: "/a*", other: "/ab"},
	} {
		options := func(value, route string) FilterOptions {
			if c.route != "" {
				return FilterOptions{routes: []string{route}}
			}
			return FilterOptions{headers: []string{"x: " + value}}
		}
		o := options(c.value, c.route)
		spec, err := o.Parse()
		filter, parseErr := httpfilter.Parse(spec.Headers, spec.Paths)
		if err != nil || parseErr != nil {
			t.Fatal(c, err, parseErr)
		}
		for text, want := range map[string]bool{c.match: true, c.other: false} {
			sent := options(text, text)
			req, err := ParseRequest("", append(sent.routes, "/")[0], sent.headers)
			if err != nil || filter.Match(req) != want {
				t.Errorf("filter %s, request with %q: %v; want a match: %t", filter, text, err, want)
			}
		}
	}
}

// TestRoutesSelectTheirRequests gives --route what "trivet top" shows for a request.
func TestRoutesSelectTheirRequests(t *testing.T) {
	declared, _ := httppath.ParseTemplates([]string{"/users/{user-name}.json", "/files/{path...}", "/my%20page/{número}"})
	for target, other := range map[string]string{
		"/zahlung?a=1":                          "/suche",
		"/%D0%BE%D0%BF%D0%BB%D0%B0%D1%82%D0%B0": "/%D0%BF%D0%BE%D0%B8%D1%81%D0%BA",
		"/api/xkcdqz/17":                        "/api/qzkfwj/17",
		"/9f86d081884c7d65/k3j9x0qzpw7a.js":     "/9f86d081884c7d65/k3j9x0qzpw7b.js",
		"/projects/group%2Fname/issues":         "/projects/group%2Fother/issues",
		"/search/jane%20doe":                    "/search/john%20doe",
		"/cart;jsessionid=1/add":                "/cart;jsessionid=1/remove",
		"/odata/Products(17)/order-10442":       "/odata/Orders(17)/order-10442",
		"/users/jane.json":                      "/users/jane.xml",
		"/files/a/b":                            "/file/a/b",
		"/my%20page/1":                          "/my-page/1",
		"/1/a/b/c/d/e/f/g/h/i/j/k":              "/1/a",
	} {
		route, _ := new(httppath.Namer).Append([]byte("GET "), httppath.Request{Target: []byte(target), Templates: declared})
		o := FilterOptions{routes: []string{string(route)}}
		spec, err := o.Parse()
		filter, parseErr := httpfilter.Parse(httpfilter.Headers(nil, spec.Methods, ""), spec.Paths)
		if err != nil || parseErr != nil {
			t.Fatal(string(route), err, parseErr)
		}
		for sent, want := range map[string]bool{target: true, other: false} {
			if req, _ := ParseRequest("GET", sent, nil); filter.MatchRoute(req) != want {
				t.Errorf("--route %q catches %s: %t, want %t", route, sent, !want, want)
			}
		}
	}
}

func TestStartLineSaysWhoseRequests(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	for flags, want := range map[string]string{
		"":                  "(only your requests, with key=alice-",
		"--all":             "(ALL requests, from every caller)",
		"-H a:b":            "(only requests with a=b)",
		"--route /a":        "(EVERY caller's requests with path=/a; add --key mine",
		"-X GET":            "(EVERY caller's requests with method=GET",
		"-X GET --key mine": "(only your requests, with key=alice-",
		"--key team":        "(only requests with key=team)",
		"--wiretap":         "(copies of all requests)",
		"--wiretap -X GET":  "(copies of requests with method=GET)",
	} {
		args := strings.Fields("intercept web -p 9 " + flags + " -- " + os.Args[0] + " -test.run=^$")
		if _, stderr, code := fx.Run(args...); code != 0 || !strings.Contains(stderr, want) {
			t.Errorf("%q: exit %d, want %q in:\n%s", flags, code, want, stderr)
		}
	}
}
