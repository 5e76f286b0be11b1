//go:build e2e

package cluster_test

import (
	"bytes"
	"fmt"
	"testing"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// Once a restarted server has registered, in-flight writes from its previous
// process are rejected.
func TestRestartFencesPreviousProcess(t *testing.T) {
	c := clustertest.Start(t, 3, nil)
	waitRegistered(t, c)
	all := func() []*clustertest.Member { return c.Servers }
	for _, step := range []struct {
		name   string
		target func() []*clustertest.Member
	}{
		{"a follower", func() []*clustertest.Member { return c.Followers()[:1] }},
		{"the leader", func() []*clustertest.Member { return []*clustertest.Member{c.Leader()} }},
		{"all", all},
		{"all again", all},
	} {
		before := make(map[string]string)
		members := step.target()
		for _, m := range members {
			id := m.Server.ID()
			row, _ := m.Server.Root().Server(id)
			before[id] = row.GetBootId()
			c.Stop(m)
		}
		for _, m := range members {
			c.Restart(m)
		}
		waitRegistered(t, c)
		for id, boot := range before {
			writer := fmt.Sprintf("server/%s/%s", id, boot)
			for _, m := range c.Servers {
				if reason := lateWrite(t, m, writer); reason != fsm.ReasonRequestForgotten {
					t.Errorf("after restarting %s: late write by %s on %s has reason %q, want it rejected as forgotten", step.name, writer, m.Name, reason)
				}
			}
		}
	}
}

// waitRegistered waits until every server has the current boot ID of every other.
func waitRegistered(t *testing.T, c *clustertest.Cluster) {
	t.Helper()
	wait.Until(t, "all servers are registered", func() bool {
		for _, m := range c.Servers {
			for _, o := range c.Servers {
				row, _ := m.Server.Root().Server(o.Server.ID())
				if row.GetBootId() != o.Server.BootID() {
					return false
				}
			}
		}
		return true
	})
}

// lateWrite applies writer's first command to a copy of m's state and returns the
// rejection reason, if any.
func lateWrite(t *testing.T, m *clustertest.Member, writer string) string {
	t.Helper()
	var raw bytes.Buffer
	if _, err := m.Server.State().WriteTo(&raw); err != nil {
		t.Fatal(err)
	}
	machine := fsm.New(fsm.Options{})
	if err := machine.Restore(&raw); err != nil {
		t.Fatal(err)
	}
	at := machine.Root().Position()
	at.Index++
	results, err := machine.Apply(at, &commandv1.Entry{Commands: []*commandv1.Command{{
		Version: fsm.CommandVersion, RequestId: &commandv1.RequestId{Writer: writer, Number: 1, Lowest: 1},
		Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: "late", Value: []byte("v")}},
	}}})
	if err != nil {
		t.Fatal(err)
	}
	return results[0].GetReason()
}
