package fsm

import (
	"strings"
	"testing"

	"trivet/internal/http/httpfilter"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestKeyIsRefusedOnlyWhereItCannotWork(t *testing.T) {
	for _, c := range []struct{ container, service, appProtocol, want string }{
		{"postgres", "", "", "postgres"},
		{"", "tcp-redis", "", "redis"},
		{"db", "db", "MySQL", "mysql"},
		{"https", "web", "", "https"},
		{"", "", "https", "https"},
		{"", "https", "", ""}, // a load balancer may end the TLS
		{"http", "https", "", ""},
		{"redis", "", "http", ""},
		{"tcp-web", "tcp", "", ""},
		{"redis-metrics", "", "", ""},
		{"", "", "", ""},
	} {
		w := &commandv1.WorkloadRow{Kubernetes: &commandv1.KubernetesWorkload{
			Containers: []*commandv1.Container{{Name: "app", Ports: []*commandv1.ContainerPort{{Name: c.container, Port: 81}, {Name: "ssh", Port: 22}}}},
			Services:   []*commandv1.Service{{Ports: []*commandv1.ServicePort{{Name: c.service, Protocol: "TCP", Target: "81", AppProtocol: c.appProtocol}}}},
		}}
		spec := &commandv1.InterceptSpec{ContainerPort: 81, HeaderFilters: httpfilter.Headers(nil, nil, "k")}
		res := checkKeyedPorts(w, []*commandv1.InterceptSpec{spec})
		if (res == nil) != (c.want == "") || !strings.Contains(res.GetMessage(), c.want) {
			t.Errorf("%+v: result %v", c, res)
		}
		spec.HeaderFilters = map[string]string{"x-dev": "me"}
		if res := checkKeyedPorts(w, []*commandv1.InterceptSpec{spec}); res != nil {
			t.Errorf("%+v: a header filter is refused: %v", c, res)
		}
	}
}
