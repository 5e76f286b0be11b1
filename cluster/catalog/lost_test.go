//go:build linux

package catalog

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// newTwoNodeState returns a state in which shop/web has the pod 10.0.0.1 on node a, and 10.0.0.2 on node b.
func newTwoNodeState(t *testing.T) *fsm.Machine {
	m := fsm.New(fsm.Options{})
	for i, node := range []string{"a", "b"} {
		web := &commandv1.WorkloadReport{Namespace: "shop", Name: "web", Pods: []*commandv1.Pod{
			{Name: node, Uid: node, Node: node, Ip: fmt.Sprint("10.0.0.", i+1)},
		}}
		for _, cmd := range []*commandv1.Command{
			{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: node}}}},
			{Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{Node: node, Workloads: []*commandv1.WorkloadReport{web}}}},
		} {
			cmd.Version, cmd.Time = fsm.CommandVersion, time.Now().UnixNano()
			results, err := m.Apply(fsm.Position{}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
			if err != nil || results[0].GetCode() != commandv1.Code_CODE_OK {
				t.Fatalf("apply %v: %v, %v", cmd, results, err)
			}
		}
	}
	return m
}

func TestPodsOfLostNodeAreNotReady(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := NewReported(newTwoNodeState(t))
		var aIsDown, leaderless atomic.Bool
		isConnected := func(node string) bool { return !leaderless.Load() && (node == "b" || !aIsDown.Load()) }
		go r.WatchNodes(t.Context(), isConnected, func() bool { return !leaderless.Load() })
		const both, onlyB = "2/2 [10.0.0.1 10.0.0.2]", "1/2 [10.0.0.2]"
		time.Sleep(nodeCheckInterval / 2) // keeps the steps apart from the checks
		for _, step := range []struct {
			name                string
			aIsDown, leaderless bool
			lasts               time.Duration
			want                string
		}{
			{"failover", true, false, 3 * time.Second, both},
			{"lost quorum", true, true, time.Hour, both},
			{"new leader", true, false, 3 * time.Second, both},
			{"lost node", true, false, 5 * time.Second, onlyB},
			{"lost node and quorum", true, true, time.Hour, onlyB},
			{"lost node and new leader", true, false, time.Second, onlyB},
			{"node is back", false, false, time.Second, both},
		} {
			aIsDown.Store(step.aIsDown)
			leaderless.Store(step.leaderless)
			time.Sleep(step.lasts)
			synctest.Wait()
			row, _ := r.Get("shop", "web")
			ready, desired := Replicas(row)
			if got := fmt.Sprintf("%d/%d %v", ready, desired, Addresses(r, "shop", "web")); got != step.want {
				t.Errorf("%s: got %s, want %s", step.name, got, step.want)
			}
		}
	})
}

func TestSortPods(t *testing.T) {
	pods := []*commandv1.Pod{
		{Name: "lost", Node: "a"}, {Name: "unready", Node: "b", Phase: commandv1.PodPhase_POD_PHASE_UNREADY}, {Name: "ready", Node: "b"},
	}
	var got string
	for _, pod := range SortPods(pods, func(node string) bool { return node == "b" }) {
		got += pod.GetName() + " "
	}
	if want := "ready unready lost "; got != want || pods[0].GetName() != "lost" {
		t.Errorf("order = %q, want %q in a copy", got, want)
	}
}
