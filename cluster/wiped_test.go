//go:build e2e

package cluster_test

import (
	"context"
	"os"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// A wiped server returns with a new ID at its old address. It must not vote or
// acknowledge entries under the old ID.
func TestWipedServerDoesNotCountTowardQuorum(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	leader, followers := c.Leader(), c.Followers()
	wiped, other := followers[0], followers[1]
	op := operatorsvc.NewOperatorClient(c.Conn(leader, pki.RoleOperator, "op"))
	if _, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("before")}); err != nil {
		t.Fatal(err)
	}
	c.Stop(wiped)
	if err := os.RemoveAll(wiped.DataDir); err != nil {
		t.Fatal(err)
	}
	c.Restart(wiped)
	if _, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("two of three")}); err != nil {
		t.Fatalf("write with two of three voters: %v", err)
	}
	c.Stop(other)
	// The leader is now the only running voter.
	wctx, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()
	if _, err := op.PutConfig(wctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("lost")}); err == nil {
		t.Error("write was committed with a non-member's acknowledgment")
	}
	if wiped.Server.Ready() {
		t.Error("wiped server is ready")
	}
	c.Restart(other)
	wait.Until(t, "writes resume with the two intact servers", func() bool {
		_, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("after")})
		return err == nil
	})
}
