//go:build linux

package workload

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/internal/errs"
)

// FuzzParse checks that Parse is deterministic and either fails with a reason or
// returns valid pods.
func FuzzParse(f *testing.F) {
	f.Add([]byte(`workloads:
- namespace: shop
  name: web
  pods:
  - name: web-0
    ip: 10.0.0.5
    netns: /run/netns/web
    containers:
    - name: app
      env: {A: b}
      ports:
      - {name: http, port: 8080}
`))
	f.Add([]byte(`{"workloads":[{"namespace":"a","name":"b","pods":[{"name":"c","ip":"::1","hostNetwork":true,` +
		`"containers":[{"name":"d","ports":[{"port":1,"protocol":"UDP"}]}]}]}]}`))
	f.Add([]byte(`workloads: [{namespace: a, name: b, pods: [{name: c, ip: 1.2.3.4, ` +
		`containers: [{name: d, ports: [{port: 80, listen: "127.0.0.1:80", app: "127.0.0.1:81"}]}]}]}]`))
	f.Add([]byte(`workloads: [{namespace: a, name: b, pods: [{name: c, ip: 1.2.3.4, ` +
		`containers: [{name: d, ports: [{port: 80, listen: "127.0.0.1:80", app: "[::ffff:127.0.0.1]:80"}]}]}]}]`))
	f.Add([]byte("workloads: []"))
	f.Add([]byte("a: &a [*a]"))
	f.Fuzz(func(t *testing.T, data []byte) {
		set, err := Parse("workloads.yaml", "node-a", data)
		if err != nil {
			if e := errs.From(err); e.Code != codes.InvalidArgument || e.Reason == "" {
				t.Errorf("Parse() failed with code %s, reason %q: %v", e.Code, e.Reason, err)
			}
			return
		}
		for _, w := range set.Workloads {
			for _, p := range w.Pods {
				if set.Pod(w.Namespace, w.Name, p.UID) != p {
					t.Errorf("pod %s/%s not found by UID %q", w.Namespace, p.Name, p.UID)
				}
				if !p.IP.IsValid() || len(p.Containers) == 0 {
					t.Errorf("pod %s/%s has address %s and %d containers", w.Namespace, p.Name, p.IP, len(p.Containers))
				}
				for _, c := range p.Containers {
					for _, port := range c.Ports {
						if port.Number == 0 || port.Listen.IsValid() != port.App.IsValid() || (port.Listen.IsValid() && port.Listen == port.App) {
							t.Errorf("pod %s/%s has port %+v", w.Namespace, p.Name, port)
						}
					}
				}
			}
		}
		again, err := Parse("workloads.yaml", "node-a", data)
		if err != nil {
			t.Fatalf("second Parse() failed: %v", err)
		}
		if diff := cmp.Diff(set.Report(), again.Report(), protocmp.Transform()); diff != "" {
			t.Errorf("results differ (-first +second):\n%s", diff)
		}
	})
}
