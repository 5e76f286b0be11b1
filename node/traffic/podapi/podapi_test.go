//go:build linux

package podapi

import (
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/http/appapi"
	"trivet/internal/http/httpfilter"
	"trivet/node/workload"
	_ "trivet/test/kit/strict"
)

func TestListCallers(t *testing.T) {
	t.Parallel()
	container := func(name, port string) workload.Container {
		return workload.NewContainer(name, nil, map[string]string{appapi.PortVariable: port}, nil)
	}
	own, worker := workload.Net{Path: "/ns"}, container("worker", "9980")
	for _, tt := range []struct {
		name, want, problem string
		net                 workload.Net
		containers          []workload.Container
	}{
		{"no variable", "", "", own, []workload.Container{container("web", "")}},
		{"one container", "worker", "", own, []workload.Container{container("web", ""), worker}},
		{"another port", "", "the cluster's port is 9980", own, []workload.Container{container("web", "80")}},
		{"host network", "", "no network namespace", workload.Net{Host: true}, []workload.Container{worker}},
		{"upstream sidecar", "", "", own, []workload.Container{worker, container(sidecarContainer, "9980")}},
	} {
		names, err := listCallers(&workload.Pod{Net: tt.net, Containers: tt.containers}, 9980)
		wrongError := (err != nil) != (tt.problem != "") || (err != nil && !strings.Contains(err.Error(), tt.problem))
		if strings.Join(names, " ") != tt.want || wrongError {
			t.Errorf("%s: listCallers() = %q, %v; want %q, %q", tt.name, names, err, tt.want, tt.problem)
		}
	}
}

func TestLookupFollowsRoutingOrder(t *testing.T) {
	t.Parallel()
	claim := func(id, container string, port uint16, headers map[string]string) Claim {
		filter, err := httpfilter.Parse(headers, nil)
		if err != nil {
			t.Fatal(err)
		}
		return Claim{Intercept: id, Container: container, Port: port, Filter: filter, Metadata: map[string]string{"id": id}}
	}
	s, e := New(Config{Logger: slog.New(slog.DiscardHandler)}), &endpoint{pod: &workload.Pod{UID: "u"}}
	e.containers.Store(&[]string{"worker"})
	s.SetClaims("u", []Claim{
		claim("0-web", "web", 80, nil), claim("1-all", "worker", 81, nil),
		claim("3-b", "worker", 82, map[string]string{"b": "1"}), claim("2-a", "worker", 82, map[string]string{"a": "1"}),
	})
	for _, tt := range []struct {
		port   uint16
		header http.Header
		want   string
	}{
		{0, nil, "1-all"},
		{0, http.Header{"B": {"1"}}, "3-b"},
		{0, http.Header{"A": {"1"}, "B": {"1"}}, "2-a"},
		{82, nil, ""},
		{80, nil, ""},
	} {
		var want appapi.Info
		if tt.want != "" {
			want = appapi.Info{Intercepted: true, Metadata: map[string]string{"id": tt.want}}
		}
		if d := cmp.Diff(want, s.lookup(e, appapi.NewMessage("", tt.port, tt.header))); d != "" {
			t.Errorf("port %d, headers %v (-want +got):\n%s", tt.port, tt.header, d)
		}
	}
}
