//go:build linux

package engine

import (
	"context"
	"strings"
	"testing"

	"trivet/cluster/audit"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestAuditAroundFailover(t *testing.T) {
	for name, c := range map[string]struct {
		// retry is the answer after the first attempt has been lost. If nil, the new leader commits.
		retry error
		want  string
	}{
		"the retry is answered": {nil, `"outcome":"ok","reason":"","detail":"","revision":1}`},
		"the retry fails":       {replica.ErrBusy, `"outcome":"unknown"`},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, r *fixture) {
				var log strings.Builder
				r.cfg.Audit = audit.New(&log, "self")
				r.apply(100)
				leader, attempts := fsm.New(fsm.Options{}), 0
				r.addPeer("b").propose = func(_ context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
					results, err := leader.Apply(fsm.Position{Term: 1}, &commandv1.Entry{Commands: cmds})
					attempts++
					switch {
					case attempts == 1:
						return nil, replica.ErrUnknownOutcome
					case c.retry != nil:
						return nil, c.retry
					}
					return results, err
				}
				r.setLeader("b")
				_, err := r.Propose(t.Context(), "spiffe://c/operator/olga", nil, put("trivet/k"))
				if strings.Count(log.String(), "\n") != 1 || !strings.Contains(log.String(), c.want) {
					t.Errorf("Propose() = %v and logged %q, want one line with %s", err, &log, c.want)
				}
			})
		})
	}
}

func TestDenialIsAuditedWithoutAWrite(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var log strings.Builder
		r.cfg.Audit = audit.New(&log, "self")
		r.read = func(context.Context) (uint64, error) { return 0, nil }
		r.setLeader("self")
		for range 3 {
			cmd := &commandv1.Command{Op: &commandv1.Command_SetLimits{SetLimits: new(commandv1.SetLimits)}}
			if _, err := r.Propose(t.Context(), "spiffe://c/client/eve", nil, cmd); err == nil {
				t.Error("a client changed the limits")
			}
		}
		if strings.Count(log.String(), `"outcome":"denied"`) != 1 || len(r.attempts()) > 0 {
			t.Errorf("logged %q and wrote to %v, want one denial and no write", &log, r.attempts())
		}
	})
}
