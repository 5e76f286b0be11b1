package httpfilter

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"trivet/internal/http/http1"
)

// split turns words such as "x-dev=me /api/*" into headers and paths.
func split(text string) (headers map[string]string, paths []string) {
	headers = map[string]string{}
	for word := range strings.FieldsSeq(text) {
		if name, value, ok := strings.Cut(word, "="); ok {
			headers[name] = value
		} else {
			paths = append(paths, word)
		}
	}
	return headers, paths
}

func TestMatch(t *testing.T) {
	const noKey = "needs the key K in the header, baggage member or cookie named trivet"
	for _, c := range []struct{ filter, line, fields, mismatch string }{
		{"", "GET /", "a: b", ""},
		{"X-Dev=me", "GET /", "x-DEV:  me ", ""},
		{"x-dev=me", "GET /", "x-dev: me2\r\nx-dev: me", `needs x-dev=me, but the value is "me2"`},
		{"a=b c=d", "GET /", "a: b", "needs c=d, but the header is missing"},
		{"a=b.c", "GET /", "a: -bxc-", ""},
		{"a=" + Exact("b.c"), "GET /", "a: bxc", `needs a=b.c, but the value is "bxc"`},
		{"c=.*", "GET /", "a: b", "needs c~.*, but the header is missing"},
		{"/x /a/b", "GET /a%2fb?q", "a: b", ""},
		{"/a", "GET http://host/a?q", "a: b", ""},
		{"/100%", "GET /100%", "a: b", ""},
		{"/a /b/*", "GET /a/", "a: b", `needs path=/a or path=/b/*, but the path is "/a/"`},
		{"/a/*/c.d", "GET /a/b/b/c.d", "a: b", ""},
		{":path-prefix:/a", "GET /ab", "a: b", ""},
		{":path-regex:b+$", "GET /abb", "a: b", ""},
		{":method=PUT,GET", "GET /", "a: b", ""},
		{":method=PUT,GET", "POST /", "a: b", "needs method=GET|PUT, but the method is POST"},
		{":key=K", "GET /", "baggage: a=b\r\nBaggage: c=d , trivet = %4B ;p=1", ""},
		{":key=K", "GET /", "baggage: trivet=K2,xtrivet=K,a=b;trivet=K", noKey},
		{":key=K", "GET /", "trivet: other\r\nTrivet: K", ""},
		{":key=K", "GET /", "trivet: K2\r\nx-trivet: K\r\nx: trivet=K", noKey},
		{":key=K", "GET /", "Cookie: a=b,c; trivet=K; d=e", ""},
		{":key=K", "GET /", "cookie: a=b\r\ncookie: trivet=\"K\"", ""},
		{":key=K", "GET /", "cookie: xtrivet=K; trivet=K2; a=b,trivet=K; trivet", noKey},
		{":key=" + hide("ann-K"), "GET /", "cookie: trivet=ann-K", ""},
		{":key=" + hide("ann-K"), "GET /", "trivet: ann-L", "needs ann's key in the header, baggage member or cookie named trivet"},
	} {
		f, err := Parse(split(c.filter))
		if err != nil {
			t.Fatal(err)
		}
		req := new(http1.Request)
		if err := http1.NewReader(strings.NewReader(c.line + " HTTP/1.1\r\n" + c.fields + "\r\n\r\n")).ReadRequest(req); err != nil {
			t.Fatal(err)
		}
		if got := f.Explain(req); got != c.mismatch || f.Match(req) != (got == "") {
			t.Errorf("%q on %q %q: Explain() = %q, want %q", c.filter, c.line, c.fields, got, c.mismatch)
		}
	}
}

func TestHideKey(t *testing.T) {
	for key, want := range map[string]string{"ann-secret": "ann's requests, a=b", "secret": "another user's requests, a=b"} {
		headers := Headers(map[string]string{"a": "b"}, nil, key)
		hidden := HideKey(headers)
		if got := ShapeOf(hidden, nil).String(); got != want || strings.Contains(hidden[KeyHeader], "secret") || headers[KeyHeader] != key {
			t.Errorf("HideKey(%q) = %q, described as %q; want %q", headers, hidden, got, want)
		}
	}
}

func TestHideValues(t *testing.T) {
	hidden := HideValues(Headers(map[string]string{"x-api-key": Exact("se|cret"), "x-dev": "^secret"}, []string{"GET"}, ""))
	const want = "x-api-key=(hidden), x-dev=(hidden), method=GET"
	if got := ShapeOf(hidden, nil).String(); got != want || strings.Contains(fmt.Sprint(hidden), "cret") {
		t.Errorf("HideValues() = %q, described as %q; want %q", hidden, got, want)
	}
	literal := parseValue(hidden["x-api-key"])
	if !literal.match([]byte("se|cret")) || literal.match([]byte("se")) {
		t.Error("a hidden value does not select the same requests")
	}
}

func TestParseErrors(t *testing.T) {
	for filter, want := range map[string]string{
		"a=(b)c(d":                       `value of header "a": missing closing ) at position 5`,
		"a=bc)d":                         "unexpected ) at position 3",
		"a=*":                            "missing argument to repetition operator at position 1",
		"a@b=c":                          "header name: invalid character at position 2",
		":path=/a":                       "header name: invalid character at position 1",
		":method=GET,":                   "method: missing text",
		":key=":                          "key: missing text",
		"/a :path-regex:/[a":             "path 2: missing closing ] at position 14",
		":path-prefix:api":               "path 1: missing / at position 14",
		"/a?b":                           "filters do not see the query at position 3",
		"a=" + strings.Repeat("(", 2000): "text is too long",
	} {
		if _, err := Parse(split(filter)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Parse(%.40q) = %v, want %q", filter, err, want)
		}
	}
}

func TestLargeProgramsAreRefused(t *testing.T) {
	paths := func(format string, n int) (all string) {
		for i := range n {
			all += fmt.Sprintf(format+" ", i)
		}
		return all
	}
	for _, c := range []struct {
		filter  string
		refused bool
	}{
		{`a=^.*[a-z]{999}[0-9].*$`, true},
		{"a=" + strings.Repeat("[a-z]{999}", 50), true},
		{`a=((\b?){30}x){30}`, true},
		{"a=" + strings.Repeat(".", 999), true},
		{"a=^.*(?:" + strings.Repeat("(?:", 90) + "a" + strings.Repeat("){0,1}){0,1}?", 45) + "){250}#", true},
		{`a=^[A-Za-z0-9_-]{300}$ b=^.{1,255}$`, false},
		{"a=(?i)" + strings.Repeat("aA", 400) + "b", true},
		{"/" + strings.Repeat("*a", 400), true},
		{paths(":path-regex:[a-z]{200}%d", 2), true},
		{`cookie=(^|;\s*)session=[0-9a-f]{64}(;|$) x-id=^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`, false},
		{"cookie=.*token=" + strings.Repeat("eyJhbGciOiJIUzI1NiJ9.", 40), false},
		{`:path-regex:^/api/v[0-9]+/(users|orders|carts)/[^/]{1,128}/items$`, false},
		{paths("/api/*/r%d", 30), false},
		{paths("/r%d/*/items/*", 64), false},
	} {
		_, err := Parse(split(c.filter))
		if c.refused != (err != nil) || (c.refused && !strings.Contains(err.Error(), "too large")) {
			t.Errorf("Parse(%.60q) = %.200v, want refused = %t", c.filter, err, c.refused)
		}
	}
}

func TestConflict(t *testing.T) {
	for _, c := range [][3]string{
		{"a=al.*", "A=alice", "header"},
		{"a=al.*", "a=bob", ""},
		{"a=^al", "a=^bo", ""},
		{"a=(?i)AL", "a=al", "header"},
		{"a=" + Exact("a@b.c"), "a=" + Exact("a@b.cd"), ""},
		{":key=a.b", ":key=a.c", ""},
		{":key=a", ":key=a /x", "header"},
		{":key=a", "a=1", ""},
		{":key=a", "/*", ""},
		{"a=1", "b=2", ""},
		{"a=1 :method=GET", "a=1 :method=PUT", ""},
		{":method=GET,PUT", ":method=PUT", "method"},
		{":method=GET /a/*", "/a/b", "path"},
		{":method=GET", "a=1", ""},
	} {
		a, b := ShapeOf(split(c[0])), ShapeOf(split(c[1]))
		if a.Conflict(b) != c[2] || b.Conflict(a) != c[2] {
			t.Errorf("conflict of %q and %q = %q, reversed %q; want %q", c[0], c[1], a.Conflict(b), b.Conflict(a), c[2])
		}
	}
}

func TestOrder(t *testing.T) {
	want := []string{"a=1 :key=k", ":key=k", "a=1 b=2", "a=1 /long", "a=1 :method=GET", "a=1", "/long/*", "/*", ":method=GET", ""}
	got := slices.Clone(want)
	slices.Reverse(got)
	slices.SortStableFunc(got, func(a, b string) int { return ShapeOf(split(a)).Compare(ShapeOf(split(b))) })
	if !slices.Equal(got, want) {
		t.Errorf("order = %q, want %q", got, want)
	}
}

func TestIsSelective(t *testing.T) {
	for want, filters := range map[bool][]string{
		true: {"x-dev=me", "team=a", "x-user=alice@example.com", ":key=k", "/v1*", "/", "host=a /cart"},
		false: {
			"", "/*", "/a /*", ":path-prefix:", ":path-regex:/api|", ":method=GET,POST", "x-absent=", "x-request-id=.*",
			"Host=shop", "content-type=application/grpc",
		},
	} {
		for _, filter := range filters {
			if got := ShapeOf(split(filter)).IsSelective(); got != want {
				t.Errorf("IsSelective(%q) = %v", filter, got)
			}
		}
	}
}

func TestClue(t *testing.T) {
	for filter, want := range map[string]string{
		":key=K x-dev=me": "trivet", "X-Dev=me /hooks": "x-dev:", "/hooks/*": "/hooks/", "/\u00e9t\u00e9": "/%C3%A9t%C3%A9", "/a/*/b": "", "/one /two": "",
	} {
		f, err := Parse(split(filter))
		if err != nil || f.Clue() != want {
			t.Errorf("%s: Clue() = %q, %v; want %q", filter, f.Clue(), err, want)
		}
	}
}
