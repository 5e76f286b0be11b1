//go:build linux

package engine

import (
	"context"
	"testing"

	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A live server whose row was removed resumes writing under a new writer name.
func TestRetiredWriterIsReplaced(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.apply(100)
		retired := map[string]bool{"server/self/" + bootID: true}
		r.propose = func(_ context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
			if retired[cmds[0].GetRequestId().GetWriter()] {
				return []*commandv1.Result{{Revision: 9, Code: commandv1.Code_CODE_ABORTED, Reason: fsm.ReasonRequestForgotten}}, nil
			}
			return []*commandv1.Result{{Revision: 9}}, nil
		}
		write := func(want string) {
			t.Helper()
			if _, err := r.Propose(t.Context(), "me", nil, put("k")); errs.Reason(err) != want {
				t.Errorf("%v, want %q", err, want)
			}
		}
		// A client's retired writer does not affect the server's.
		retired["client/x"] = true
		if _, err := r.Propose(t.Context(), "me", &Request{
			Writer: "client/x", Number: 1, Lowest: 1,
		}, put("k")); errs.Reason(err) != fsm.ReasonRequestForgotten {
			t.Error(err)
		}
		write(fsm.ReasonRequestForgotten)
		write("")
		retired["server/self/"+bootID+"/1"] = true
		write(fsm.ReasonRequestForgotten)
		write("")
		last := r.proposed[len(r.proposed)-1].GetRequestId()
		if last.GetWriter() != "server/self/"+bootID+"/2" || last.GetNumber() != 1 {
			t.Errorf("the last write was %v", last)
		}
	})
}
