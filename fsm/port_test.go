package fsm

import (
	"strings"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

func TestCatchFindsTheHTTPPort(t *testing.T) {
	t.Parallel()
	type ports = []*commandv1.ContainerPort
	plain := func(p ports) *commandv1.WorkloadRow {
		return &commandv1.WorkloadRow{Pods: []*commandv1.Pod{{Containers: []*commandv1.Container{{Name: "app", Ports: p}}}}}
	}
	service := func(name string) *commandv1.Service {
		return &commandv1.Service{Name: name, Uid: name, Ports: []*commandv1.ServicePort{
			{Name: "http-metrics", Port: 9090, Protocol: "TCP", Target: "9090"}, {Name: "grpc", Port: 80, Protocol: "TCP", Target: "8080"},
		}}
	}
	for name, c := range map[string]struct {
		workload *commandv1.WorkloadRow
		want     int32 // 0 if the user must choose
	}{
		"beside UDP":     {plain(ports{{Port: 53, Protocol: "UDP"}, {Port: 8080}}), 8080},
		"beside metrics": {plain(ports{{Name: "metrics", Port: 9090}, {Name: "http", Port: 8080}}), 8080},
		"beside TLS":     {plain(ports{{Name: "https", Port: 8443}, {Name: "http-api", Port: 8080}}), 8080},
		"two that serve": {plain(ports{{Name: "grpc", Port: 9090}, {Name: "http", Port: 8080}}), 0},
		"two unnamed":    {plain(ports{{Port: 9090}, {Port: 8080}}), 0},
		"two Services": {&commandv1.WorkloadRow{Kubernetes: &commandv1.KubernetesWorkload{
			Containers: []*commandv1.Container{{Name: "app"}}, Services: []*commandv1.Service{service("web"), service("web-headless")},
		}}, 8080},
	} {
		spec, err := resolveSpec(c.workload, &commandv1.InterceptSpec{Wiretap: true, Catch: &nodev1.Catch{Statuses: []string{"5xx"}}})
		if spec.GetContainerPort() != c.want || (err != nil && !strings.Contains(err.Error(), "has several ports")) {
			t.Errorf("%s: port = %d, %v; want %d", name, spec.GetContainerPort(), err, c.want)
		}
		if _, err := resolveSpec(c.workload, &commandv1.InterceptSpec{Wiretap: true}); err == nil {
			t.Errorf("%s: an intercept that is not a catch got a default port", name)
		}
	}
}
