//go:build e2e

package node_test

import (
	"net/http"
	"slices"
	"syscall"
	"testing"

	"trivet/test/kit/fakemanager"
)

func TestRolloutsBreakNoConnection(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	first := r.startIntercepted()
	defer r.expectIntercepted()()
	firstStreams := r.openStreams(2, "laptop")

	second := r.startInstance("second", nil)
	second.awaitLog("preparing to take over")
	first.signal(syscall.SIGTERM) // before its successor is ready
	second.awaitLog("took over")
	secondStreams := r.openStreams(2, "laptop")

	r.startInstance("third", nil).awaitLog("took over")
	second.signal(syscall.SIGTERM)
	r.finishStreams(secondStreams)
	second.awaitExit(0)
	r.finishStreams(firstStreams)
	first.awaitExit(0)
	r.expectGreeting(4, "laptop")
	if code, body := r.admin("/readyz"); code != http.StatusOK || r.trafficPID() == 0 {
		t.Errorf("readiness = %d %s, traffic PID = %d", code, body, r.trafficPID())
	}
}

func TestDeletedInstanceDrains(t *testing.T) {
	t.Parallel()
	r := newPodFixture(t)
	first := r.startIntercepted()
	streams := r.openStreams(2, "laptop")
	first.signal(syscall.SIGTERM)
	r.manager.Await("the agent's departure", func(s fakemanager.State) bool { return slices.Contains(s.Log, "depart "+session) })
	r.expectGreeting(4, "app")
	r.awaitProgress(streams)

	r.startInstance("replacement", nil).awaitLog("took over")
	r.awaitGreeting("laptop")
	r.finishStreams(streams)
	first.awaitExit(0)
}
