//go:build e2e

package cluster_test

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/peersim"
)

func (f *fixture) connect22(server int, name string, saved *manager.SessionInfo) (*peersim.Client22, error) {
	c, err := peersim.Connect22(f.ctx, peersim.Client22Config{
		Dial: peersim.Shared(f.upstreamConn(server)), Saved: saved,
		Info: &manager.ClientInfo{Name: name, InstallId: "i", Product: "telepresence", Version: "v2.22.4", Namespace: "default"},
	})
	if err == nil {
		f.t.Cleanup(c.Close)
	}
	return c, err
}

func TestUpstreamClientResumesAfterItsServerDies(t *testing.T) {
	f := newFixture(t, 3, withUpstream)
	agent := peersim.StartLegacyAgent(f.ctx, peersim.LegacyAgentConfig{
		Dial: peersim.Shared(f.Conn(f.Servers[0], pki.RoleNode, "node-1")), Info: f.agentInfo(),
	})
	defer agent.Close()
	first, err := f.connect22(1, "CORP\\al/ice\n@laptop", nil)
	must(t, err)
	if got, want := first.Network().GetManagerPodPort(), f.Servers[1].Server.Ports().Upstream.Addr().(*net.TCPAddr).Port; int(got) != want {
		t.Errorf("manager port = %d, want the upstream port %d", got, want)
	}
	_, err = first.Intercept(f.ctx, &manager.InterceptSpec{Name: "echo", Client: "alice", Agent: "echo", Mechanism: "tcp", PortIdentifier: "http"})
	must(t, err)
	list, err := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleOperator, "root")).ListIntercepts(f.ctx, &operatorv1.ListInterceptsRequest{})
	must(t, err)
	if got, want := list.GetIntercepts()[0].GetIdentity(), "/client/upstream:127.0.0.1:CORP_al_ice_@laptop"; !strings.HasSuffix(got, want) {
		t.Errorf("identity = %q, want suffix %q", got, want)
	}

	// A crash leaves the client no time to depart.
	first.Kill()
	f.Stop(f.Servers[1])
	f.Leader()
	second, err := f.connect22(2, "alice", first.Session())
	must(t, err)
	if second.Count(peersim.Reused) != 1 || len(second.Intercepts()) != 1 {
		t.Errorf("the session and its intercept were not resumed: %v", second.Since(0))
	}
}

func TestUpstreamClientsAreBoundedTogether(t *testing.T) {
	f := newFixture(t, 1, withUpstream)
	op := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleOperator, "root"))
	_, err := op.SetLimits(f.ctx, &operatorv1.SetLimitsRequest{Limits: &operatorv1.Limits{SessionsPerIdentity: 1}})
	must(t, err)
	var m managersvc.ManagerClient
	arrive := func(i int) (*manager.SessionInfo, error) {
		m = managersvc.NewManagerClient(f.upstreamConn(0))
		return m.ArriveAsClient(f.ctx, &manager.ClientInfo{
			Name: fmt.Sprint(i), InstallId: "i", Product: "telepresence", Version: "2.22.4", Namespace: "default",
		})
	}
	for i := range 64 {
		sess, err := arrive(i)
		must(t, err)
		watch, err := m.WatchIntercepts(f.ctx, sess)
		receive(t, watch, err)
	}
	_, err = arrive(64)
	wantCode(t, "one more session", err, codes.ResourceExhausted, "the upstream port has reached its limit of 64 sessions")
	f.arriveClient(f.manager(0, pki.RoleClient, "alice"), "alice")
}
