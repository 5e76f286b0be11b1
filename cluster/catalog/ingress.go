//go:build linux

package catalog

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// An entrance is a URL at which an Ingress leads to a port.
type entrance struct {
	url.URL
	// guesses counts the parts of the URL that the Ingress does not spell out.
	guesses int
}

// FindIngressURL returns a URL at which an Ingress leads to an intercepted port of w, which may be
// nil. It returns "" if there is none. Of several, it prefers one that an Ingress spells out, then
// the shortest path, which is most likely a page, and then HTTPS.
func FindIngressURL(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) string {
	// An Ingress would send most requests past an intercept of one among several pods.
	if (spec.GetPodName() != "" && len(w.GetPods()) > 1) || strings.EqualFold(spec.GetProtocol(), "UDP") {
		return ""
	}
	var found []entrance
	for _, p := range fsm.ListPorts(w) {
		for _, route := range p.Service.GetRoutes() {
			if p.Port.GetPort() == spec.GetContainerPort() && route.GetPort() == p.ServicePort.GetPort() {
				found = append(found, listEntrances(route)...)
			}
		}
	}
	if len(found) == 0 {
		return ""
	}
	best := slices.MinFunc(found, func(a, b entrance) int {
		return cmp.Or(cmp.Compare(a.guesses, b.guesses), cmp.Compare(len(a.Path), len(b.Path)), cmp.Compare(b.Scheme, a.Scheme))
	})
	return best.String()
}

func listEntrances(route *commandv1.Route) (found []entrance) {
	base := entrance{URL: url.URL{Scheme: "http"}}
	if route.GetTls() {
		base.Scheme = "https"
	}
	switch hosts, addresses := route.GetHosts(), route.GetAddresses(); {
	case len(hosts) > 0 && strings.HasPrefix(hosts[0], "*"):
		base.Host, base.guesses = "www"+hosts[0][1:], 1
	case len(hosts) > 0:
		base.Host = hosts[0]
	case len(addresses) == 0:
		return nil // the load balancer is not ready
	case strings.Contains(addresses[0], ":"):
		base.Host, base.guesses = "["+addresses[0]+"]", 1
	default:
		base.Host, base.guesses = addresses[0], 1
	}
	for _, path := range route.GetPaths() {
		e := base
		// Some controllers take patterns, such as /api/*, /api/.* and /api(/|$)(.*).
		if i := strings.IndexAny(path, `*([{$?|\`); i >= 0 {
			path = strings.TrimSuffix(strings.TrimSuffix(path[:i], ".+"), ".")
			e.guesses++
		}
		e.Path = "/" + strings.TrimPrefix(path, "/")
		found = append(found, e)
	}
	return found
}
