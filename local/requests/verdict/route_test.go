package verdict

import (
	"cmp"
	"net/url"
	"strings"
	"testing"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
)

func TestRoutesAndReads(t *testing.T) {
	const both = `query A { a } mutation B { b }`
	const persisted = `{"operationName":"Cart","extensions":{"persistedQuery":{"sha256Hash":"ab"}}}`
	for _, tt := range []struct {
		request, body, response, declared string
		route                             string
		isRead                            bool
	}{
		{request: "GET /items/7", route: "GET /items/{id}", isRead: true},
		{request: "POST /getItems", route: "POST /getItems"},
		{request: "POST /a/b/search?q=1", declared: "POST /a/{name}/search", route: "POST /a/b/search", isRead: true},
		{request: "POST /%D0%BF%D0%BE%D0%B8%D1%81%D0%BA", declared: "/поиск", route: "POST /поиск", isRead: true},
		{request: "POST /xkcdqz/7", declared: "/{~729b}/{id}", route: "POST /{~729b}/{id}", isRead: true},
		{request: "POST /xkcdqz/7", declared: "/{~ffff}/{id}", route: "POST /{~729b}/{id}"},
		{request: "POST /search/save", declared: "/search", route: "POST /search/save"},
		{request: "DELETE /search", declared: "/search", route: "DELETE /search"},

		{request: "POST /", body: `{"query":"# mutation\nquery Cart { a }"}`, route: "query Cart", isRead: true},
		{request: "POST /", body: `{"query":"{ a x: b }"}`, route: "query {a b}", isRead: true},
		{request: "POST /", body: `{"query":"mutation query { a }"}`, declared: "/", route: "mutation query"},
		{request: "POST /", body: `{"query":"subscription { a }"}`, route: "subscription {a}"},
		{request: "POST /", body: `{"query":"` + both + `","operationName":"A"}`, route: "query A", isRead: true},
		{request: "POST /", body: `{"query":"` + both + `","operationName":"B"}`, route: "mutation B"},
		{request: "POST /", body: `{"query":"` + both + `"}`, route: "POST /"},
		{request: "POST /?operationName=B", body: `{"query":"` + both + `","operationName":"A"}`, route: "POST /"},
		{request: "POST /?query=mutation{b}", body: `{"query":"{a}"}`, route: "POST /"},
		{request: "POST /", body: `[{"query":"query A {a}"},{"query":"query C {c}"}]`, route: "query A, query C", isRead: true},
		{request: "POST /", body: `[{"query":"query A {a}"},{"query":"mutation B {b}"}]`, route: "query A, mutation B"},
		{request: "GET /?query=mutation{b}", route: "mutation {b}"},
		{request: "POST /", body: persisted, declared: "/", route: "operation Cart"},
		{request: "POST /", body: persisted, declared: "operation Cart", route: "operation Cart", isRead: true},

		{request: "POST /saved", body: `{"query":"{a}","title":"mine"}`, route: "POST /saved"},
		{request: "POST /saved", body: `{"query":"{a}"}`, response: `{"id":1}`, route: "POST /saved"},
		{request: "POST /sql", body: `{"query":"DELETE FROM a"}`, route: "POST /sql"},
	} {
		var d inspector.Detail
		d.Method, d.FullTarget, _ = strings.Cut(tt.request, " ")
		d.Status = 200
		d.Request.Content = tt.body
		d.Response.Content = cmp.Or(tt.response, `{"data":{}}`)
		target, err := url.Parse(d.FullTarget)
		if err != nil {
			t.Fatal(err)
		}
		for name, values := range target.Query() {
			d.Query = append(d.Query, capture.Field{Name: name, Value: values[0]})
		}
		declared, err := ParseReadRoute(cmp.Or(tt.declared, "/other"))
		if err != nil {
			t.Fatal(err)
		}
		rules := Rules{Reads: []ReadRoute{declared}}
		if route, isRead := formatRoute(d), rules.IsRead(d); route != tt.route || isRead != tt.isRead {
			t.Errorf("%s %s: route %q, read %t; want %q, %t", tt.request, tt.body, route, isRead, tt.route, tt.isRead)
		}
	}
}

func TestTypedRouteKeepsItsName(t *testing.T) {
	for target, want := range map[string]string{
		"/users/jane?tab=1": "GET /users/{name}", "/hooks/k3j9x0qzpw7a": "GET /hooks/{~b8da}", "/cart/7": "GET /cart/{id}",
		"/hooks/*masked-1*": "GET /hooks/{~b8da}",
	} {
		d := inspector.Detail{FullTarget: target, Routes: []string{"/cart/*", "GET /users/{name}", "/hooks/{~b8da}"}}
		d.Method = "GET"
		if got := formatRoute(d); got != want {
			t.Errorf("formatRoute(%s) = %s, want %s", target, got, want)
		}
	}
}
