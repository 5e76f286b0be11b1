//go:build e2e

package cluster_test

import (
	"context"
	"testing"

	"trivet/cluster"
	"trivet/cluster/auth/limits"
	"trivet/internal/auth/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
)

func TestWatchesOfATenantAreBounded(t *testing.T) {
	c := clustertest.Start(t, 1, func(cfg *cluster.Config) { cfg.Quotas = limits.Config{Watches: 2} })
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	watch := func(target string) error {
		op := operatorsvc.NewOperatorClient(c.Conn(c.Servers[0], pki.RoleViewer, target))
		stream, err := op.Watch(ctx, &operatorv1.WatchRequest{})
		if err != nil {
			return err
		}
		_, err = stream.Recv()
		return err
	}
	for range 2 {
		if err := watch("vera"); err != nil {
			t.Fatal(err)
		}
	}
	if err := watch("vera"); !errtest.Is(err, "RESOURCE_EXHAUSTED: open watches") {
		t.Errorf("third watch: %v", err)
	}
	if err := watch("victor"); err != nil {
		t.Errorf("watch by another tenant: %v", err)
	}
}
