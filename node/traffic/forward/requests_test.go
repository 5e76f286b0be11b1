//go:build linux

package forward

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
	"trivet/internal/limit"
	"trivet/node/traffic/httproute"
)

// A decision is an httproute.Decision with names for its destinations.
type decision struct {
	To                string
	Diverted, Private bool
}

func nameOf(to httproute.Destination) string {
	switch to := to.(type) {
	case *Route:
		return to.Intercept
	case *ruleRoute:
		return to.Intercept
	}
	return strings.TrimPrefix(fmt.Sprintf("%T", to), "forward.")
}

func newRouter(t *testing.T, p *Pod) *requestRouter {
	c, _ := connect(p)
	return c.newRouter(t.Context())
}

// checkRoute checks the decision about a GET request with at most one field besides Host.
func checkRoute(t *testing.T, r *requestRouter, target, field string, want decision) {
	t.Helper()
	head := strings.TrimSpace("GET " + target + " HTTP/1.1\r\nHost: web\r\n" + field)
	var req http1.Request
	if err := http1.NewReader(strings.NewReader(head + "\r\n\r\n")).ReadRequest(&req); err != nil {
		t.Fatal(err)
	}
	d := r.Route(&req)
	got := decision{To: nameOf(d.To), Diverted: d.Diverted, Private: d.Private}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("decision about %s with %q (-want +got):\n%s", target, field, diff)
	}
}

var (
	toApp   = decision{To: "application"}
	devIsMe = map[string]string{"x-dev": "me"}
)

func TestFirstMatchingRuleTakesRequest(t *testing.T) {
	t.Parallel()
	p := newPod(newForwarder(t, limit.Usage{}))
	r := newRouter(t, p) // rules also apply to a connection that is already open
	// The names sort against the order of precedence, which therefore cannot come from them.
	p.SetRules([]Rule{
		filterRule(t, "a-path", nil, ":path-prefix:/api"),
		filterRule(t, "b-header", devIsMe),
		filterRule(t, "c-key", map[string]string{httpfilter.KeyHeader: "secret"}),
	}, nil)
	checkRoute(t, r, "/", "X-Dev: you", toApp)
	// Only the URL tells a cache whose response it is.
	checkRoute(t, r, "/api", "", decision{To: "a-path", Diverted: true})
	checkRoute(t, r, "/", "X-Dev: me", decision{To: "b-header", Diverted: true, Private: true})
	if got := p.Warnings("a-path"); got != nil {
		t.Errorf("warnings before any overlap: %v", got)
	}

	checkRoute(t, r, "/api", "X-Dev: me", decision{To: "b-header", Diverted: true, Private: true})
	checkRoute(t, r, "/api", "Cookie: "+httpfilter.KeyName+"=secret", decision{To: "c-key", Diverted: true, Private: true})
	if got := p.Warnings("a-path"); !slices.Equal(got, []Warning{overlapped}) {
		t.Errorf("warnings of the filter that lost two requests: %v, want one about the overlap", got)
	}

	checkRoute(t, r, httpfilter.NewLinks("/api", "secret").Set, "", decision{To: "linkServer", Diverted: true})
	checkRoute(t, r, httpfilter.NewLinks("/", "guess").Set, "", toApp)

	takePort(p, targetOf("port"))
	checkRoute(t, r, "/", "", decision{To: "port"})
	checkRoute(t, r, "/api", "", decision{To: "a-path", Diverted: true})
	checkMissed(t, p)
}

func TestRequestSkipsOwnersWhoAreAway(t *testing.T) {
	t.Parallel()
	p := newPod(newForwarder(t, limit.Usage{}))
	r, port := newRouter(t, p), takePort(p, targetOf("port"))
	p.SetRules([]Rule{filterRule(t, "header", devIsMe), filterRule(t, "path", nil, ":path-prefix:/api")}, nil)

	p.Routes.SetAway(p.Routes.LookupRule("header"), true)
	checkRoute(t, r, "/api", "X-Dev: me", decision{To: "path", Diverted: true})
	checkRoute(t, r, "/", "X-Dev: me", decision{To: "port"})
	p.Routes.SetAway(port, true)
	checkRoute(t, r, "/", "", toApp)
	checkMissed(t, p, "header owner_away 2", "port owner_away 1")
}

func TestPausedApplicationGetsNoRequest(t *testing.T) {
	t.Parallel()
	// The agent resumes the application only for trivet's own client.
	for transport, want := range map[Transport]decision{Carrier: toApp, GRPCTunnel: {To: "port"}} {
		p, target := newPod(newForwarder(t, limit.Usage{})), targetOf("port")
		target.Replace, target.Transport = true, transport
		p.Routes.SetAway(takePort(p, target), true)
		checkRoute(t, newRouter(t, p), "/", "", want)
	}
}
