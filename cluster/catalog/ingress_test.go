//go:build linux

package catalog

import (
	"strings"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestFindIngressURL(t *testing.T) {
	route := func(host, paths string, tls bool, addresses ...string) *commandv1.Route {
		return &commandv1.Route{Hosts: strings.Fields(host), Paths: strings.Fields(paths), Tls: tls, Addresses: addresses, Port: 80}
	}
	admin := &commandv1.Route{Hosts: []string{"admin"}, Paths: []string{"/"}, Port: 81}
	for want, routes := range map[string][]*commandv1.Route{
		"":                      {route("", "/", false)},
		"https://b/":            {route("a", "/", false), route("b", "/", true)},
		"http://b/":             {route("a", "/api", true), route("b", "/static /", false)},
		"http://a/v1.0":         {route("*.b", "/", true), route("", "/", true, "lb"), route("a", "/* /v1.0", false)},
		"https://www.b/":        {route("*.b", "/", true)},
		"http://lb/":            {route("", "/*", false, "lb")},
		"http://[fd00::1]/":     {route("", "/", false, "fd00::1")},
		"http://a/api":          {route("a", "/api(/|$)(.*)", false)},
		"http://a/api/":         {route("a", "/api/.*", false)},
		"http://a/a%20b%1B%23c": {{Hosts: []string{"a"}, Paths: []string{"/a b\x1b#c"}, Port: 80}},
	} {
		// The Ingress need not use the Service that the user has named.
		w := &commandv1.WorkloadRow{Pods: []*commandv1.Pod{{}, {}}, Kubernetes: &commandv1.KubernetesWorkload{Services: []*commandv1.Service{
			{Name: "internal", Ports: []*commandv1.ServicePort{{Port: 80, Target: "8080", Protocol: "TCP"}}},
			{Name: "public", Routes: append(routes, admin), Ports: []*commandv1.ServicePort{
				{Port: 80, Target: "8080", Protocol: "TCP"}, {Port: 81, Target: "8081", Protocol: "TCP"},
			}},
		}}}
		if got := FindIngressURL(w, &commandv1.InterceptSpec{ServiceName: "internal", ContainerPort: 8080}); got != want {
			t.Errorf("FindIngressURL(%v) = %q, want %q", routes, got, want)
		}
		if got := FindIngressURL(w, &commandv1.InterceptSpec{PodName: "one", ContainerPort: 8080}); got != "" {
			t.Errorf("FindIngressURL() = %q for one of two pods", got)
		}
	}
	if got := FindIngressURL(nil, &commandv1.InterceptSpec{}); got != "" {
		t.Errorf("FindIngressURL() = %q without a workload", got)
	}
}
