//go:build e2e

package cluster_test

import (
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/cluster"
	"trivet/cluster/consensus/engine"
	"trivet/internal/auth/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// A server that restarts without a leader cannot know which denials it has missed.
func TestRestartGivesNoLease(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, func(cfg *cluster.Config) { cfg.SnapshotInterval = time.Hour })
	alone := c.Leader()
	operator := operatorsvc.NewOperatorClient(c.Conn(alone, pki.RoleOperator, "olga"))
	must(t, errOf(operator.SetIdentity(t.Context(), &operatorv1.SetIdentityRequest{Uri: "spiffe://test/viewer/vera", Denied: true})))
	others := c.Followers()
	for _, m := range append(others, alone) {
		c.Stop(m)
	}
	c.Restart(alone)

	status := func(role pki.Role, name string) error {
		return errOf(operatorsvc.NewOperatorClient(c.Conn(alone, role, name)).Status(t.Context(), new(operatorv1.StatusRequest)))
	}
	if err := status(pki.RoleViewer, "vera"); err == nil {
		t.Error("the server answers a denied user again")
	}
	if err := status(pki.RoleViewer, "victor"); !errtest.Is(err, "NO_LEADER: unable to confirm your access") {
		t.Errorf("Status() as a viewer = %v, want a refusal", err)
	}
	operator = operatorsvc.NewOperatorClient(c.Conn(alone, pki.RoleOperator, "olga"))
	if resp, err := operator.Status(t.Context(), new(operatorv1.StatusRequest)); !resp.GetStateUnknown() {
		t.Errorf("Status() as an operator = %v, %v; want an unknown state", resp, err)
	}
	stale := metadata.AppendToOutgoingContext(t.Context(), engine.MetaConsistency, "stale")
	if resp, err := operator.ListNodes(stale, new(operatorv1.ListNodesRequest)); !errtest.Is(err, "NO_LEADER: state is not known") {
		t.Errorf("ListNodes() from the local state = %v, %v; want a refusal", resp, err)
	}

	c.Restart(others[0])
	wait.For(t, clustertest.Timeout, "a leader brings a lease", func() error { return status(pki.RoleViewer, "victor") })
}
