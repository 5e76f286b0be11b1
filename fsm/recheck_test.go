package fsm

import (
	"slices"
	"strconv"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestAgentsLeaveInOneRecheck(t *testing.T) {
	const agents = 20
	r := newFixture(t, Options{})
	client := r.mustApply(cmdArriveClient("alice")).GetSession().GetId()
	expire := new(commandv1.ExpireSessions)
	for i := range agents {
		row := r.mustApply(cmdArriveAgent(agentInfo("web", strconv.Itoa(i)))).GetSession()
		expire.Items = append(expire.Items, &commandv1.ExpireSessions_Item{SessionId: row.GetId(), SeenModifyRevision: row.GetModifyRevision()})
	}
	id := r.mustApply(cmdCreate(client, interceptSpec("alice", "one", "web", 8080))).GetIntercept().GetId()
	for _, item := range expire.GetItems() {
		review := cmdReview(item.GetSessionId(), id, commandv1.Disposition_DISPOSITION_ACTIVE)
		review.GetReviewIntercept().GetReview().TracksPod = true
		r.mustApply(review)
	}
	// Keep the serving agent, whose loss would clear all reports at once.
	expire.Items = expire.Items[1:]
	cursor := r.m.Watch(r.m.Root().Revision())
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_ExpireSessions{ExpireSessions: expire}})
	events := slices.DeleteFunc(cursor.Next().Events, func(e Event) bool { return e.Table != TableIntercepts })
	if len(events) != 1 {
		t.Errorf("the departure of %d agents changed their intercept %d times, want once", agents-1, len(events))
	}
}
