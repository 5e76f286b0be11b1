//go:build linux

package engine

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// forwardWrites queues one write per key behind a stalled leader, which rejects any
// batch with the key "bad". It returns the failed keys and the number of RPCs.
func forwardWrites(t *testing.T, r *fixture, keys []string) (failed []string, calls int) {
	release := make(chan struct{})
	r.addPeer("a").propose = func(_ context.Context, cmds []*commandv1.Command) (results []*commandv1.Result, _ error) {
		<-release
		for _, c := range cmds {
			if c.GetPutConfig().GetKey() == "bad" {
				return nil, replica.ErrTooLarge
			}
			results = append(results, &commandv1.Result{Message: c.GetPutConfig().GetKey()})
		}
		return results, nil
	}
	r.setLeader("a")
	var wg sync.WaitGroup
	failed = make([]string, len(keys))
	for i, key := range keys {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		wg.Go(func() {
			if res, err := r.Propose(ctx, "user", nil, put(key)); err != nil || res.GetMessage() != key {
				failed[i] = key
			}
		})
		synctest.Wait()
		if key == "canceled" {
			cancel()
		}
	}
	close(release)
	wg.Wait()
	return slices.DeleteFunc(failed, func(key string) bool { return key == "" }), len(r.attempts())
}

func TestConcurrentWritesShareAnRPC(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var keys []string
		for i := range forwardInFlight + forwardCommands + 1 {
			keys = append(keys, strconv.Itoa(i))
		}
		if failed, calls := forwardWrites(t, r, keys); len(failed) > 0 || calls != forwardInFlight+2 {
			t.Errorf("%d RPCs, failed writes %q; want %d and none", calls, failed, forwardInFlight+2)
		}
	})
}

func TestFailedWriteDoesNotAffectItsBatch(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		failed, _ := forwardWrites(t, r, []string{"1", "2", "3", "canceled", "bad", "4"})
		if want := []string{"canceled", "bad"}; !slices.Equal(failed, want) {
			t.Errorf("failed writes = %q, want %q", failed, want)
		}
	})
}

func TestLeaderReportsCommitsOfIntercepts(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var notices atomic.Int64
		go r.WatchCommits(t.Context(), func(*peerv1.LogPosition) { notices.Add(1) })
		synctest.Wait()
		var index uint64
		commit := func(cmd *commandv1.Command, want int64) {
			t.Helper()
			index++
			before := notices.Load()
			cmd.Version = fsm.CommandVersion
			results, err := r.cfg.Machine.Apply(fsm.Position{Index: index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
			if err != nil || results[0].GetCode() != 0 {
				t.Fatalf("entry %d: %v, %v", index, results, err)
			}
			synctest.Wait()
			if notices.Load() != before {
				t.Errorf("entry %d was reported before the replica had its position", index)
			}
			r.apply(r.Root().Revision())
			synctest.Wait()
			if got := notices.Load() - before; got != want {
				t.Errorf("entry %d caused %d notices, want %d", index, got, want)
			}
		}
		intercept := func(name string) *commandv1.Command {
			return &commandv1.Command{Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{
				SessionId: "ann", Spec: &commandv1.InterceptSpec{
					Name: name, Client: "ann", Workload: "web", Namespace: "default", Mechanism: "tcp", TargetHost: "127.0.0.1", TargetPort: 80,
					HeaderFilters: map[string]string{"x-who": name},
				},
			}}}
		}
		r.setLeader("self")
		commit(&commandv1.Command{StampedId: "ann", Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{
			Info: &commandv1.ClientInfo{Name: "ann", InstallId: "i", Product: "telepresence", Version: "2.30.0"},
		}}}, 0)
		commit(&commandv1.Command{StampedId: "agent", Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
			Info: &commandv1.AgentInfo{
				Name: "web", Namespace: "default", Product: "traffic-agent", Version: "2.30.0", PodName: "web-0", PodUid: "1", PodIp: "10.0.0.1",
				Mechanisms: []*commandv1.AgentInfo_Mechanism{{Name: "tcp", Product: "traffic-agent", Version: "2.30.0"}},
			},
		}}}, 0)
		commit(intercept("first"), 1)
		commit(put("key"), 0)
		r.setLeader("b")
		commit(intercept("second"), 0)
	})
}
