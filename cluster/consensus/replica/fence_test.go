//go:build e2e

package replica

import (
	"slices"
	"testing"

	"github.com/hashicorp/raft"
)

// The lost servers return after a recovery and elect a leader of their own.
func TestRecoveredServerRefusesLostMajority(t *testing.T) {
	c := newTestCluster(t, nil)
	survivor := c.leader(t)
	survivor.write(t, "before", 1)
	lost := testCluster(slices.DeleteFunc(slices.Clone(c), func(m *member) bool { return m == survivor }))
	for _, m := range c {
		m.stop(t)
	}
	if err := Recover(survivor.cfg.DataDir, Recovery{Members: []Member{{ID: "self", Address: survivor.cfg.Advertise, Voter: true}}}); err != nil {
		t.Fatal(err)
	}
	survivor.restart(t)
	survivor.waitLeader(t)
	survivor.write(t, "recovered", 1)

	for _, m := range lost {
		m.restart(t)
	}
	rival := lost.leader(t)
	heartbeat := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(rival.id), Addr: []byte(rival.cfg.Advertise)},
		Term:      survivor.Term() + 100,
	}
	var resp raft.AppendEntriesResponse
	if err := rival.transport.AppendEntries(survivor.id, raft.ServerAddress(survivor.cfg.Advertise), heartbeat, &resp); err == nil {
		t.Fatalf("the survivor answered a lost server: %+v", resp)
	}
	survivor.write(t, "after", 1)
	if _, ok := survivor.machine.Root().Config("recovered-0"); !ok {
		t.Error("the write made after the recovery is gone")
	}
}
