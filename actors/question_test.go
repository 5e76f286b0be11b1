package actors

import (
	"testing"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestDecideQuestion(t *testing.T) {
	t.Parallel()
	start := time.Unix(1e9, 0)
	row := &commandv1.QuestionRow{Id: "q", EndsAt: start.Add(time.Minute).UnixNano()}
	var last renewal
	for _, step := range []struct {
		at       time.Duration
		revision uint64
		wake     time.Duration // 0 if the question must end
		lapsed   bool
	}{
		{at: 0, revision: 1, wake: QuestionLease},
		{at: 10 * time.Second, revision: 1, wake: 5 * time.Second},
		{at: QuestionLease, revision: 1, lapsed: true},
		{at: 20 * time.Second, revision: 2, wake: QuestionLease},
		{at: 50 * time.Second, revision: 3, wake: 10 * time.Second},
		{at: time.Minute, revision: 4},
	} {
		var d decision
		row.ModifyRevision = step.revision
		last, d = decideQuestion(row, last, instant(0).add(step.at), start.Add(step.at))
		if d.Wake != step.wake || (len(d.Commands) == 1) != (step.wake == 0) {
			t.Fatalf("at %v: got %+v, want a wake-up after %v", step.at, d, step.wake)
		}
		if step.wake == 0 && (d.Commands[0].GetEndQuestion().SeenModifyRevision != nil) != step.lapsed {
			t.Errorf("at %v: got %v; only a lapse may lose to a renewal", step.at, d.Commands)
		}
	}
	if _, d := decideQuestion(nil, last, 0, start); !d.Done {
		t.Error("the actor outlives its question")
	}
}
