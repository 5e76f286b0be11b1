package console

import (
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"trivet/client"
	"trivet/internal/auth/pki"
	_ "trivet/test/kit/strict"
)

// A testServer is a viewer's console with one page and two actions.
type testServer struct {
	*Server
	calls   int // of the page and the actions
	printed []string
}

func newTestServer(t *testing.T) *testServer {
	s := new(testServer)
	act := func(*Request) (Result, error) {
		s.calls++
		return Result{}, nil
	}
	var err error
	s.Server, err = Listen(Config{
		Identity:  pki.ID{Role: pki.RoleViewer},
		PrintLink: func(link string) { s.printed = append(s.printed, link) },
		Sections: []Section{{
			Files: fstest.MapFS{"page.html": {Data: []byte("{{.Data}}")}},
			Pages: []Page{{Path: "/page", Template: "page.html", Nav: Nav{Key: "p"}, Load: func(r *Request) (any, error) {
				s.calls++
				if r.Param("fail") != "" {
					return nil, errors.New(r.Param("fail"))
				}
				return r.Param("text"), nil
			}}},
			Actions: []Action{{Path: "/act", Do: act}, {Path: "/operate", Roles: []client.Role{client.RoleOperator}, Do: act}},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.listener.Close() })
	return s
}

// send makes a request with headers of the form "Name: value".
func (s *testServer) send(method, url string, headers ...string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(method, url, nil)
	for _, header := range headers {
		name, value, _ := strings.Cut(header, ": ")
		r.Header.Set(name, value)
	}
	s.newHandler().ServeHTTP(w, r)
	return w
}

func (s *testServer) cookie() string { return "Cookie: " + cookieName + "=" + s.session }

func TestAccess(t *testing.T) {
	s := newTestServer(t)
	for _, c := range []struct {
		host, header string
		want         int
	}{
		{"127.0.0.1:1", "Origin: http://127.0.0.1:1", 200},
		{"localhost:2", "Sec-Fetch-Site: none", 200},
		{"[::1]:2", "Sec-Fetch-Site: same-origin", 200},
		{"evil.example:1", "Origin: http://evil.example:1", 403},
		{"127.0.0.1.evil.example", "", 403},
		{"0.0.0.0:1", "", 403},
		{"127.0.0.1:1", "Origin: http://127.0.0.1:2", 403},
		{"127.0.0.1:1", "Origin: null", 403},
		{"127.0.0.1:1", "Sec-Fetch-Site: same-site", 403},
		{"127.0.0.1:1", "Sec-Fetch-Site: cross-site", 403},
		{"127.0.0.1:1", "Cookie: ", 401},
		{"127.0.0.1:1", "Cookie: " + cookieName + "=", 401},
		{"127.0.0.1:1", newTestServer(t).cookie(), 401},
	} {
		for method, path := range map[string]string{"GET": "page", "POST": "act"} {
			s.calls = 0
			w := s.send(method, "http://"+c.host+s.link(path), s.cookie(), c.header)
			if w.Code != c.want || (s.calls > 0) != (c.want == 200) {
				t.Errorf("%s %v: status %d after %d calls", method, c, w.Code, s.calls)
			}
			if c.want != 200 && strings.Contains(w.Body.String(), s.prefix) {
				t.Errorf("%s %v: the refusal reveals the prefix", method, c)
			}
		}
	}
	s.calls = 0
	for method, path := range map[string]string{"GET": "act", "POST": "operate"} {
		if w := s.send(method, "http://localhost"+s.link(path), s.cookie()); w.Code < 400 || s.calls > 0 {
			t.Errorf("%s %s: status %d after %d calls", method, path, w.Code, s.calls)
		}
	}
}

func TestHomeKeepsQuery(t *testing.T) {
	s := newTestServer(t)
	for _, query := range []string{"", "?namespace=bank"} {
		w := s.send("GET", "http://localhost"+s.prefix+"/"+query, s.cookie())
		if got, want := w.Header().Get("Location"), s.prefix+"/page"+query; got != want {
			t.Errorf("redirected to %q, want %q", got, want)
		}
	}
}

func TestLoginLinks(t *testing.T) {
	s := newTestServer(t)
	synctest.Test(t, func(t *testing.T) {
		check := func(name, link string, valid bool) {
			t.Helper()
			w := s.send("GET", link)
			cookie, err := http.ParseSetCookie(w.Header().Get("Set-Cookie"))
			if (err == nil) != valid || (w.Code == 200) != valid {
				t.Fatalf("%s link: status %d, cookie %v", name, w.Code, cookie)
			}
			if valid && (!cookie.HttpOnly || cookie.SameSite != http.SameSiteStrictMode || cookie.Path != s.prefix+"/") {
				t.Errorf("cookie = %v", cookie)
			}
		}
		first, second := s.NewLink(""), s.NewLink("")
		s.send("HEAD", first)
		check("empty", s.loginURL(""), false)
		check("new", first, true)
		check("used", first, false)
		check("stolen", s.loginURL(s.tokens.issue("", true)), false)
		time.Sleep(LinkLifetime + time.Second)
		check("expired", second, false)

		for range 10 {
			if w := s.send("POST", "http://localhost/login"); strings.Contains(w.Body.String(), "token=") {
				t.Error("the response reveals the link")
			}
		}
		if len(s.printed) != 1 {
			t.Fatalf("printed %d links, want 1", len(s.printed))
		}
		check("printed", s.printed[0], true)
	})
}

func TestOwnConnection(t *testing.T) {
	address := newTestServer(t).listener.Addr().String()
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if got, want := isOwnConnection(conn.LocalAddr().String(), address), runtime.GOOS == "linux"; got != want {
		t.Errorf("isOwnConnection = %v, want %v", got, want)
	}
}

func TestPagesEscapeText(t *testing.T) {
	s := newTestServer(t)
	for _, param := range []string{"text", "fail"} {
		w := s.send("GET", "http://localhost"+s.link("page")+"?"+param+"=<evil>", s.cookie())
		if body := w.Body.String(); strings.Contains(body, "<evil>") || !strings.Contains(body, "&lt;evil&gt;") {
			t.Errorf("%s is not escaped:\n%s", param, body)
		}
		if policy := w.Header().Get("Content-Security-Policy"); !strings.Contains(policy, "default-src 'none'") || strings.Contains(policy, "unsafe") {
			t.Errorf("policy = %q", policy)
		}
	}
}

func TestPaginate(t *testing.T) {
	var items []int
	for i := range 120 {
		items = append(items, i)
	}
	type result struct {
		first, last int
		next        string
	}
	for query, want := range map[string]result{
		"":                          {1, 50, "/?page=2"},
		"page=-1":                   {1, 50, "/?page=2"},
		"page=2&q=ITEM":             {51, 100, "/?page=3&q=ITEM"},
		"page=99999999999999999999": {101, 120, ""},
		"page=3&q=119+item":         {1, 1, ""},
		"q=absent":                  {},
	} {
		list := Paginate(&Request{Request: httptest.NewRequest("GET", "/?"+query, nil)}, items, func(i int) string { return "Item " + strconv.Itoa(i) })
		if got := (result{list.First, list.Last, list.Next}); got != want {
			t.Errorf("%q: got %v, want %v", query, got, want)
		}
	}
}
