package fsm

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"

	commandv1 "trivet/proto/trivet/command/v1"
)

// kubernetesRow takes NODE NAMESPACE/NAME=PODS as the report verb does, and [ip=IP] [sidecar=true] [service=NAME].
func (in *interpreter) kubernetesRow(a arguments) *commandv1.WorkloadRow {
	w := in.report(a).GetReportWorkloads().GetWorkloads()[0]
	for _, pod := range w.GetPods() {
		pod.Node, pod.Ip, pod.Ips, pod.Sidecar = a.pos(0), a.get("ip", ""), strings.Fields(a.get("ip", "")), a.get("sidecar", "") != ""
		pod.Services = a.named["service"]
	}
	return &commandv1.WorkloadRow{
		Namespace: w.GetNamespace(), Name: w.GetName(), Kind: w.GetKind(), Pods: w.GetPods(), Kubernetes: new(commandv1.KubernetesWorkload),
	}
}

func (in *interpreter) holdWorkload(a arguments) *commandv1.Command {
	op := &commandv1.HoldWorkload{SessionId: a.get("session", "alice"), Workload: in.kubernetesRow(a)}
	return &commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: op}}
}

func (in *interpreter) syncWorkload(a arguments) *commandv1.Command {
	op := &commandv1.SyncWorkload{Workload: in.kubernetesRow(a), RemovedPods: strings.Fields(a.get("remove", ""))}
	return &commandv1.Command{Op: &commandv1.Command_SyncWorkload{SyncWorkload: op}}
}

func (in *interpreter) dropWorkload(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_DropWorkload{DropWorkload: &commandv1.DropWorkload{Namespace: a.pos(0), Name: a.pos(1)}}}
}

func TestResolveServicePorts(t *testing.T) {
	t.Parallel()
	w := new(commandv1.WorkloadRow)
	if err := prototext.Unmarshal([]byte(`namespace: "shop" name: "web" kubernetes {
		containers {name: "app" ports {name: "http" port: 8080} ports {name: "metrics" port: 9090}}
		services {name: "a" uid: "1" ports {name: "web" port: 80 protocol: "TCP" target: "http"}}
		services {name: "b" uid: "2" ports {port: 80 protocol: "TCP" target: "8080"} ports {name: "tls" port: 443 protocol: "TCP" target: "8443"}}
		services {name: "c" uid: "3" ports {port: 443 protocol: "UDP" target: "8443"} ports {port: 81 protocol: "TCP" target: "typo"}}}`), w); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ service, port, extra, want string }{
		{"", "80", "", "a:80 app:8080 http []"},
		{"", "web", "443:1 metrics", "a:80 app:8080 http [8443:1 9090:9090]"},
		{"", "http", "", "a:80 app:8080 http []"},
		{"a", "", "", "a:80 app:8080 http []"},
		{"b", "80", "", "b:80 app:8080  []"},
		{"c", "", "", "c:443 :8443  []"},
		{"", "tls", "", "b:443 :8443  []"},
		{"", "metrics", "", ":0 app:9090 metrics []"},
		{"", "7000", "", ":0 :7000  []"},
		{"", "443", "", `port "443" of workload shop/web is ambiguous: pass one of tls/TCP (svc/b), 443/UDP (svc/c)`},
		{"b", "", "", "workload shop/web has several ports: pass one of 80/TCP (svc/b), tls/TCP (svc/b)"},
		{"a", "9090", "", `workload shop/web has no port "9090": pass one of web/TCP (svc/a)`},
		{"", "81", "", `port 81/TCP (svc/c) targets "typo", which no container of workload shop/web declares`},
		{"", "80", "8080", "multiple port definitions using container port 8080"},
		{"d", "80", "", `no Service "d" selects workload shop/web`},
	} {
		s, err := ResolveSpec(w, &commandv1.InterceptSpec{ServiceName: c.service, PortIdentifier: c.port, PodPorts: strings.Fields(c.extra)})
		got := fmt.Sprintf("%s:%d %s:%d %s %v",
			s.GetServiceName(), s.GetServicePort(), s.GetContainerName(), s.GetContainerPort(), portNameOf(w, s), s.GetPodPorts())
		if err != nil {
			got = err.Error()
		}
		if got != c.want {
			t.Errorf("Service %q, port %q: got %q, want %q", c.service, c.port, got, c.want)
		}
	}
	for _, c := range [][3]string{{"", "80", "80"}, {"a", "80", "http"}, {"", "tls", "8443"}, {"", "metrics", "metrics"}} {
		if got, err := ForwardedPort(w, c[0], c[1]); got != c[2] || err != nil {
			t.Errorf("ForwardedPort(%q, %q) = %q, %v; want %q", c[0], c[1], got, err, c[2])
		}
	}
}
