//go:build e2e

package cluster_test

import (
	"io"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/metricdoc"
	"trivet/test/kit/wait"
)

// docs/reference/metrics.md must list exactly the metrics that servers export.
func TestMetricsAreDocumented(t *testing.T) {
	f := newFixture(t, 3, func(c *cluster.Config) {
		withUpstream(c)
		c.Admin, c.Upstream.Agents = "127.0.0.1:0", false
	})
	// Some series appear only after their first event.
	if _, err := managersvc.NewManagerClient(f.upstreamConn(0)).ArriveAsAgent(f.ctx, &manager.AgentInfo{}); errs.Code(err) != codes.Unimplemented {
		t.Fatalf("ArriveAsAgent() = %v, want Unimplemented", err)
	}
	viewer := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleViewer, "vera"))
	if _, err := viewer.PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: "k"}); errs.Code(err) != codes.PermissionDenied {
		t.Fatalf("viewer PutConfig() = %v, want PermissionDenied", err)
	}
	_, err := operators(f.Cluster)[1].PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: "k"})
	must(t, err)
	f.arriveClient(f.manager(2, pki.RoleClient, "alice"), "alice")
	documented, err := metricdoc.Documented("../docs/reference/metrics.md", metricdoc.Servers)
	must(t, err)
	// Peer measurements appear after the next Hello.
	var differences []string
	defer func() {
		for _, d := range differences {
			t.Error(d)
		}
	}()
	wait.Until(t, "exported metrics match the documentation", func() bool {
		var bodies []io.Reader
		for _, m := range f.Servers {
			_, body := get(t, "http://"+m.Server.AdminAddress()+"/metrics")
			bodies = append(bodies, strings.NewReader(body))
		}
		exposed, err := metricdoc.Exposed(bodies...)
		must(t, err)
		differences = metricdoc.Compare(documented, exposed)
		return len(differences) == 0
	})
}

func TestReportedBytesAreCounted(t *testing.T) {
	f := newFixture(t, 1, func(c *cluster.Config) {
		withUpstream(c)
		c.Admin = "127.0.0.1:0"
	})
	agent := managersvc.NewManagerClient(f.upstreamConn(0))
	for range 2 {
		_, err := agent.ReportMetrics(f.ctx, &manager.TunnelMetrics{ClientSessionId: "ended", IngressBytes: 10, EgressBytes: 300})
		must(t, err)
	}
	_, body := get(t, "http://"+f.Servers[0].Server.AdminAddress()+"/metrics")
	for _, want := range []string{`{direction="ingress"} 20`, `{direction="egress"} 600`} {
		if !strings.Contains(body, "trivet_agent_tunnel_bytes_total"+want+"\n") {
			t.Errorf("/metrics lacks trivet_agent_tunnel_bytes_total%s", want)
		}
	}
}
