//go:build linux

package engine

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"

	"trivet/cluster/consensus/replica"
	commandv1 "trivet/proto/trivet/command/v1"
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
