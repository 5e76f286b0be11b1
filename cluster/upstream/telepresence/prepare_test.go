//go:build linux

package telepresence

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/grants"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

func TestReplaceSelectsContainerAndPorts(t *testing.T) {
	app := &commandv1.Container{Name: "app", Ports: []*commandv1.ContainerPort{{Name: "http", Port: 8080, Protocol: "TCP"}}}
	worker := &commandv1.Container{Name: "worker"}
	// The Service's port 8080 must not be taken for the container's.
	service := []*commandv1.Service{{Name: "web", Ports: []*commandv1.ServicePort{{Port: 8080, Protocol: "TCP", Target: "9000"}}}}
	for _, c := range []struct {
		containers            []*commandv1.Container
		services              []*commandv1.Service
		container, port, want string
	}{
		{[]*commandv1.Container{worker}, nil, "", "all", "worker 0 []"},
		{[]*commandv1.Container{worker}, nil, "", "", "worker 0 []"},
		{[]*commandv1.Container{worker}, service, "", "all", "worker 9000 []"},
		{[]*commandv1.Container{app}, service, "", "all", "app 8080 [9000:9000/TCP]"},
		{[]*commandv1.Container{app}, service, "", "8080", "app 8080 []"},
		{[]*commandv1.Container{app, worker}, service, "worker", "all", "worker 0 []"},
		{[]*commandv1.Container{worker, app}, nil, "", "http", "app 8080 []"},
		{[]*commandv1.Container{app, worker}, nil, "", "all", "more than one container; pass --container with one of app, worker"},
		{[]*commandv1.Container{app, worker}, nil, "", "7000", "more than one container"},
		{[]*commandv1.Container{app, {Name: "istio-proxy", Injected: true}}, nil, "", "all", "app 8080 []"},
		{[]*commandv1.Container{app}, nil, "db", "all", "no container named db"},
	} {
		workload := &commandv1.WorkloadRow{
			Namespace: "shop", Name: "web", Kubernetes: &commandv1.KubernetesWorkload{Containers: c.containers, Services: c.services},
		}
		spec, err := resolveSpec(workload, &commandv1.InterceptSpec{Replace: true, NoDefaultPort: true, ContainerName: c.container, PortIdentifier: c.port})
		got := fmt.Sprint(spec.GetContainerName(), " ", spec.GetContainerPort(), " ", spec.GetPodPorts())
		if err != nil {
			got = grants.Explain(err)
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("replace --container %q --port %q of %v = %s, want %s", c.container, c.port, c.containers, got, c.want)
		}
	}
}

func TestReplaceOfExecProbeIsRefusedEarly(t *testing.T) {
	raw, err := proto.Marshal(&nodev1.PodSpec{Containers: []*nodev1.ContainerSpec{
		{Name: "app", Probes: []*nodev1.Probe{{Kind: nodev1.Probe_KIND_EXEC}}}, {Name: "worker"},
	}})
	if err != nil {
		t.Fatal(err)
	}
	workload := &commandv1.WorkloadRow{Pods: []*commandv1.Pod{{Spec: raw}}}
	for container, refused := range map[string]bool{"app": true, "worker": false} {
		if err := new(Service).checkReplace(workload, &commandv1.InterceptSpec{Replace: true, ContainerName: container}); (err != nil) != refused {
			t.Errorf("checkReplace(%s) = %v, want a refusal: %v", container, err, refused)
		}
	}
}
