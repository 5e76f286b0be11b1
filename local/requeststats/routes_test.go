//go:build linux

package requeststats

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/internal/http/httppath"
	"trivet/internal/slicesx"
	"trivet/local/diagnosis"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset/requestcount"
	"trivet/test/kit/rowtest"
)

// A site records the requests of web to api at both ends, with the routes that their nodes would give them.
type site struct {
	*fleet
	module         *rowtest.Module
	caller, server httppath.Namer
	declared       *httppath.Templates
	now            time.Time
}

func newSite(t *testing.T) *site {
	f := newFleet(t)
	return &site{fleet: f, module: f.addNode("a"), now: time.Now()}
}

// get records n requests, a second apart.
func (s *site) get(n int, path string, r row) {
	r.Operation = "GET"
	for i := range n {
		r.Time = s.now.Add(-time.Duration(n-i) * time.Second)
		served, called := r, r
		served.Pod, called.Pod = "api-0", "web-0"
		route, _ := s.server.Append(nil, httppath.Request{Target: []byte(path), Templates: s.declared})
		served.Workload, served.PeerWorkload, served.Route = "shop/api", "shop/web", string(route)
		route, _ = s.caller.Append(nil, httppath.Request{Target: []byte(path)})
		called.Workload, called.PeerWorkload, called.Route, called.Client = "shop/web", "shop/api", string(route), true
		s.module.AddRequests(1, served)
		s.module.AddRequests(1, called)
	}
}

// readRoutes returns the report, and the number of requests of each route, on which both ends must agree.
func (s *site) readRoutes() (*Report, map[string]uint64) {
	s.t.Helper()
	r := s.read(Query{Namespace: "shop", Period: 5 * time.Minute})
	served, called := make(map[string]uint64), make(map[string]uint64)
	for _, route := range r.Routes {
		map[bool]map[string]uint64{true: served, false: called}[route.Served()][route.Name] = route.Requests
	}
	if fmt.Sprint(served) != fmt.Sprint(called) {
		s.t.Errorf("api has served %v, but web has called %v", served, called)
	}
	return r, served
}

func wantEvidence(t *testing.T, r *Report, parts ...string) {
	t.Helper()
	var evidence []string
	for _, c := range r.Causes {
		evidence = append(evidence, c.Evidence...)
	}
	for _, part := range parts {
		if !slices.ContainsFunc(evidence, func(line string) bool { return strings.HasPrefix(line, part) }) {
			t.Errorf("the evidence is %q, want %q", evidence, part)
		}
	}
}

var (
	succeeded = row{Status: "200"}
	failed    = row{Status: "500", Outcome: "error"}
	notFound  = row{Status: "404"}
)

// nthWord returns one of 1,000 different words.
func nthWord(i int) string {
	words := strings.Fields("red green blue small large old new round light heavy")
	return words[i/100%10] + "-" + words[i/10%10] + "-" + words[i%10]
}

func listWords(n int, format string) (paths []string) {
	for i := range n {
		paths = append(paths, fmt.Sprintf(format, nthWord(i)))
	}
	return paths
}

func TestFailingRouteHasItsOwnRow(t *testing.T) {
	for name, test := range map[string]struct {
		good []string
		bad  string
	}{
		"German":        {[]string{"/warenkorb", "/suche", "/konto", "/artikel"}, "/zahlung"},
		"Russian":       {[]string{"/корзина", "/%D0%BF%D0%BE%D0%B8%D1%81%D0%BA"}, "/%D0%BE%D0%BF%D0%BB%D0%B0%D1%82%D0%B0"},
		"abbreviations": {[]string{"/xkcdqz", "/qzkfwj"}, "/zxqvkp"},
		"tokens":        {[]string{"/hooks/9f86d081884c7d65", "/hooks/xKqPzLmWaB93kTr7"}, "/hooks/k3j9x0qzpw7a"},
		"19 resources":  {listWords(18, "/api/%s"), "/api/payments"},
		"20 resources":  {listWords(19, "/api/%s"), "/api/payments"},
		"300 resources": {listWords(299, "/api/%s"), "/api/payments"},
		"100 pages":     {listWords(99, "/%s"), "/payments"},
		"30 lists":      {listWords(29, "/api/%s/list"), "/api/payments/list"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			for _, path := range test.good {
				s.get(2, path, succeeded)
			}
			s.get(15, test.bad, failed)
			r, routes := s.readRoutes()
			bad, _ := new(httppath.Namer).Append(nil, httppath.Request{Target: []byte(test.bad)})
			if len(routes) != len(test.good)+1 || routes[string(bad)] != 15 {
				t.Errorf("the routes are %v", routes)
			}
			wantEvidence(t, r, fmt.Sprintf("GET %s: 15 of 15 failed", bad))
		})
	}
}

func TestUnansweredRoutesAreNamed(t *testing.T) {
	s := newSite(t)
	s.get(30, "/healthz", succeeded)
	s.get(5, "/dropme", row{Outcome: "unanswered"})
	s.get(4, "/hangme", row{Outcome: "unanswered", Latency: 30 * time.Second})
	r, _ := s.readRoutes()
	wantEvidence(t, r, "GET /dropme: 5 of 5 got no answer", "GET /hangme: 4 of 4 got no answer")
	for _, want := range []string{"--status failed --route GET /dropme", "--slower-than 1s --route GET /hangme"} {
		if !slices.ContainsFunc(r.Causes, func(c diagnosis.Cause) bool { return strings.HasSuffix(strings.Join(c.Next[0].Args, " "), want) }) {
			t.Errorf("no cause suggests %s: %v", want, r.Causes)
		}
	}
}

func TestValuesThatDoNotRecurShareRow(t *testing.T) {
	for name, test := range map[string]struct {
		count, each int
		newPath     func(i int) string
		result      row
	}{
		"few tokens":  {5, 1, func(i int) string { return fmt.Sprintf("/api/a%023x", i) }, succeeded},
		"many tokens": {900, 1, func(i int) string { return fmt.Sprintf("/api/a%023x", i) }, succeeded},
		"slugs":       {900, 1, func(i int) string { return "/api/" + nthWord(i) }, succeeded},
		"scanner":     {900, 2, func(i int) string { return "/api/" + nthWord(i) }, notFound},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			s.get(2, "/api/orders", succeeded)
			s.get(15, "/api/payments", failed)
			for i := range test.count {
				s.get(test.each, test.newPath(i), test.result)
			}
			r, routes := s.readRoutes()
			want := map[string]uint64{"/api/orders": 2, "/api/payments": 15, "/api/{id}": uint64(test.count * test.each)}
			if fmt.Sprint(routes) != fmt.Sprint(want) {
				t.Errorf("the routes are %v, want %v", routes, want)
			}
			wantEvidence(t, r, "GET /api/payments: 15 of 15 failed")
		})
	}
}

func TestRecurringSlugsAreBounded(t *testing.T) {
	s := newSite(t)
	s.get(15, "/wiki/payments", failed)
	for i := range 1000 {
		s.get(3, "/wiki/"+nthWord(i), succeeded)
	}
	r := s.read(Query{Namespace: "shop", Period: 5 * time.Minute})
	if served := slicesx.Filter(r.Routes, Route.Served); len(served) > requestcount.MaxSeries {
		t.Errorf("there are %d routes", len(served))
	}
	wantEvidence(t, r, "GET /wiki/payments: 15 of 15 failed")
}

func TestCallsTakeDeclaredRoutes(t *testing.T) {
	s := newSite(t)
	s.declared, _ = httppath.ParseTemplates([]string{"/users/{name}", "/users/me", "/xkcdqz/{path...}"})
	s.get(15, "/users/jane", failed)
	s.get(5, "/users/joe", succeeded)
	s.get(3, "/users/me", succeeded)
	s.get(2, "/xkcdqz/a/1", succeeded)
	r, routes := s.readRoutes()
	if got, want := fmt.Sprint(routes), "map[/users/me:3 /users/{name}:20 /xkcdqz/{path...}:2]"; got != want {
		t.Errorf("the routes are %s, want %s", got, want)
	}
	if text := fmt.Sprint(r.Causes); !strings.Contains(text, "GET /users/{name}: 15 of 20") || strings.Contains(text, "jane") {
		t.Errorf("the causes are %s", text)
	}
}

func TestInvalidAnnotationIsReported(t *testing.T) {
	s := newSite(t)
	s.setWorkloads(&operatorv1.Workload{Namespace: "shop", Name: "api", PodDetails: []*operatorv1.Pod{{}, {RoutesProblem: "a is invalid"}}})
	s.get(1, "/", succeeded)
	wantWarning(t, s.read(Query{Namespace: "shop"}), "in the pods of api, a is invalid")
}
