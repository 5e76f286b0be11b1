//go:build e2e

package cluster_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

func TestNodeHealthReportsAreBounded(t *testing.T) {
	f := newFixture(t, 1)
	flood := slices.Repeat([]*operatorv1.Finding{{Check: "invented", Level: "invented", Message: strings.Repeat("€", 1000)}}, 100)
	for _, c := range []struct {
		node, process string
		want          codes.Code
	}{{"node-1", "traffic", codes.OK}, {"node-1", "invented", codes.InvalidArgument}, {"stranger", "traffic", codes.NotFound}} {
		api := nodesvc.NewNodeControlClient(f.Conn(f.Servers[0], pki.RoleNode, c.node))
		if _, err := api.ReportHealth(f.ctx, &nodev1.ReportHealthRequest{Process: c.process, Problems: flood}); errs.Code(err) != c.want {
			t.Errorf("ReportHealth(%s, %s) = %v, want %s", c.node, c.process, err, c.want)
		}
	}
	resp, err := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleViewer, "vera")).Diagnose(f.ctx, new(operatorv1.DiagnoseRequest))
	must(t, err)
	got := slices.DeleteFunc(resp.GetFindings(), func(x *operatorv1.Finding) bool { return !strings.Contains(x.GetMessage(), "€") })
	if len(got) != 8 || got[0].GetCheck() != "process" || got[0].GetLevel() != "critical" || len(got[0].GetMessage()) > 403 {
		t.Errorf("findings = %.500v, want 8 truncated process findings", got)
	}
}
