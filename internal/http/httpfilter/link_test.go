package httpfilter

import (
	"bufio"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"trivet/internal/http/http1"
)

// openLink returns the response to a request, or nil if it is no link for the key.
func openLink(key, head string) *http.Response {
	f, err := Parse(Headers(map[string]string{"x-dev": "me"}, []string{"PUT"}, key), []string{"/api/*"})
	var req http1.Request
	if err != nil || http1.NewReader(strings.NewReader(head)).ReadRequest(&req) != nil || !f.IsLink(&req) {
		return nil
	}
	r, err := http.ReadRequest(bufio.NewReader(strings.NewReader(head)))
	if err != nil {
		return &http.Response{StatusCode: http.StatusBadRequest}
	}
	w := httptest.NewRecorder()
	ServeLink(w, r)
	return w.Result()
}

func formatHead(line, fields string) string {
	return line + " HTTP/1.1\r\nHost: shop\r\n" + fields + "\r\n"
}

func TestLinkResponse(t *testing.T) {
	const set, cleared = "trivet=K; Path=/; Max-Age=43200; HttpOnly; ", "trivet=; Path=/; Max-Age=0; HttpOnly; "
	for _, tt := range []struct{ line, fields, cookie, location string }{
		{"GET /?trivet=K", "", set + "SameSite=Lax", "?"},
		{"HEAD /a/b?x=%2F&trivet=K&trivet-at=1&y", "X-Forwarded-Proto: https\r\n", set + "Secure; SameSite=Lax", "?x=%2F&y&"},
		{"GET /?trivet-off=K", "", cleared + "SameSite=Lax", "?"},
		{"GET /?trivet=other&trivet-off=K", "", cleared + "SameSite=Lax", "?"},
		// These belong to the application.
		{line: "GET /?trivet=K2"},
		{line: "GET /?xtrivet=K"},
		{line: "GET /?a=trivet=K"},
		{line: "GET /trivet=K"},
		{line: "GET /?trivet"},
		{line: "GET /?trivet=%"},
		{line: "POST /?trivet=K"},
		{line: "GET /?trivet-off=L", fields: "Cookie: trivet=K\r\n"},
	} {
		resp := openLink("K", formatHead(tt.line, tt.fields))
		if (resp == nil) != (tt.cookie == "") {
			t.Errorf("%s: response %v, want the cookie %q", tt.line, resp, tt.cookie)
		}
		if resp == nil {
			continue
		}
		location, _, _ := strings.Cut(resp.Header.Get("Location"), freshParameter)
		if resp.Header.Get("Set-Cookie") != tt.cookie || location != tt.location || resp.Header.Get("Cache-Control") != "no-store" {
			t.Errorf("%s: header %v, want the cookie %q and the location %q", tt.line, resp.Header, tt.cookie, tt.location)
		}
	}
	if openLink("", formatHead("GET /?trivet=", "")) != nil {
		t.Error("a filter without a key has a link")
	}
}

// FuzzLinkKey checks that the cookie from the link of any valid key matches that key.
func FuzzLinkKey(f *testing.F) {
	for _, key := range []string{"ann-7k3m", " a b+c ", `"q"`, "a;b,c=d&e#f?", "%41%", `zoë\`, "off"} {
		f.Add(key)
	}
	f.Fuzz(func(t *testing.T, key string) {
		filter, err := Parse(Headers(nil, nil, key), nil)
		if err != nil || key == "" {
			return
		}
		resp := openLink(key, formatHead("GET "+NewLinks("/", key).Set, ""))
		if resp == nil {
			t.Fatal("the link is not recognized")
		}
		cookie, _, _ := strings.Cut(resp.Header.Get("Set-Cookie"), ";")
		req := &http1.Request{Head: http1.Head{Fields: []http1.Field{{Name: []byte("Cookie"), Value: []byte("a=b; " + cookie)}}}}
		if !filter.Match(req) {
			t.Errorf("the cookie %s does not match", cookie)
		}
	})
}

// FuzzLinkStaysOnPage checks that a link leads to the page that the browser asked for, and not to
// another link.
func FuzzLinkStaysOnPage(f *testing.F) {
	for _, path := range []string{
		"//evil.test/", `/\evil.test`, "/%2f/evil.test", "/%5Cevil.test", "/.//evil.test", "http://evil.test//a", "/%0d%0aLocation:%20//evil.test",
	} {
		f.Add(path+"?trivet=K", "X-Forwarded-Host: evil.test\r\nX-Forwarded-Prefix: //evil.test\r\n")
		f.Add(path+"?//evil.test&trivet=K&next=//evil.test&trivet-off=K&#@evil.test", "Referer: http://evil.test/\r\n")
	}
	page := &url.URL{Scheme: "https", Host: "shop.test", Path: "/app/cart"}
	f.Fuzz(func(t *testing.T, target, fields string) {
		resp := openLink("K", formatHead("GET "+target, fields))
		if resp == nil || resp.StatusCode == http.StatusBadRequest {
			return
		}
		location, _, _ := strings.Cut(resp.Header.Get("Location"), "#")
		next, err := page.Parse(location)
		if err != nil || !strings.HasPrefix(next.String(), page.String()+"?") || openLink("K", formatHead("GET "+next.RequestURI(), "")) != nil {
			t.Errorf("location %q leads to %v, %v", location, next, err)
		}
	})
}
