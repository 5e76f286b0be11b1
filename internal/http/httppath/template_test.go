package httppath

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

func TestTemplates(t *testing.T) {
	templates, err := ParseTemplates(strings.Fields(`/users/{name} /users/me /users/{name}/posts /users/me/settings /users/{name}.json
		/files/{path...} /files/readme /rest/2/issue /rest/3/issue /xkcdqz/{número} /корзина/{товар} /my%20page /`))
	if err != nil {
		t.Fatal(err)
	}
	for target, want := range map[string]string{
		"/":                     "/",
		"/users/jane?a=1":       "/users/{name}",
		"/users/a%2Fb":          "/users/{name}",
		"/users/me":             "/users/me",
		"/users/me/posts":       "/users/{name}/posts",
		"/users/jane.json":      "/users/{name}.json",
		"/users/jane/posts/":    "/users/{name}/posts/",
		"/users/":               "/users/",
		"/users/jane/likes/1":   "/users/jane/likes/{id}",
		"/files/":               "/files/{path...}",
		"/files/readme/a/b":     "/files/{path...}",
		"/files/readme":         "/files/readme",
		"/rest/2/issue":         "/rest/2/issue",
		"/rest/3;a=b/issue":     "/rest/3/issue",
		"/rest/4/issue":         "/rest/{id}/issue",
		"http://shop/xkcdqz/17": "/xkcdqz/{número}",
		"/my%20page":            "/my%20page",
		"/%D0%BA%D0%BE%D1%80%D0%B7%D0%B8%D0%BD%D0%B0/tea": "/корзина/{товар}",
	} {
		got, _ := new(Namer).Append(nil, Request{Target: []byte(target), Templates: templates})
		if string(got) != want {
			t.Errorf("%s has the route %s, want %s", target, got, want)
		}
		if !Match(regexp.MustCompile(Regexp(want)), AppendPath(nil, []byte(target))) {
			t.Errorf("%s does not match its route %s", target, want)
		}
	}
	for target, want := range map[string]string{"/files/a/b": "/files/{path...}", "/users/me": "/users/…", "/users/me?a": "/users/me"} {
		if got, _ := new(Namer).Append(nil, Request{Target: []byte(target), Truncated: true, Templates: templates}); string(got) != want {
			t.Errorf("the start %s has the route %s, want %s", target, got, want)
		}
	}
	if called := new(Namer).name("/xkcdqz/17"); templates.Find(called) != "/xkcdqz/{número}" {
		t.Errorf("a caller's %s has the template %q", called, templates.Find(called))
	}
}

func TestInvalidTemplates(t *testing.T) {
	for template, want := range map[string]string{
		"":                             "starts with /",
		"GET /users":                   "without a method",
		"/users/:name":                 "as {name}",
		"/users/<int:id>":              "as {name}",
		"/users/{name":                 "as {name}",
		"/users/{}":                    "as {name}",
		"/users/{id:[0-9]+}":           "as {name}",
		"/users/*":                     "{name...} for the rest",
		"/users?name={name}":           "no ?",
		"/my page":                     "%20",
		"/{a}-{b}":                     "only one parameter",
		"/{a...}/b":                    "whole last segment",
		"/a{b...}":                     "whole last segment",
		"/a/{y}":                       "same paths as /a/{x}",
		"/" + strings.Repeat("a", 300): "more than 256 bytes",
	} {
		templates, err := ParseTemplates([]string{"/a/{x}", template, "/b", "/b"})
		if !strings.Contains(fmt.Sprint(err), want) || templates.String() != "/a/{x} /b" {
			t.Errorf("%q: %v, and %q remain; want %q", template, err, templates, want)
		}
	}
	var many []string
	for i := range MaxTemplateBytes {
		many = append(many, fmt.Sprint("/a", i))
	}
	if templates, err := ParseTemplates(many); !strings.Contains(fmt.Sprint(err), "15 KiB") || len(templates.String()) > MaxTemplateBytes {
		t.Errorf("too many templates: %v, and %d bytes remain", err, len(templates.String()))
	}
}
