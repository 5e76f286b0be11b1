//go:build linux

package moduleapi

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	_ "trivet/test/kit/strict"
)

func TestPlanRespectsOperators(t *testing.T) {
	const leader, operator = "", "spiffe://c/operator/root"
	machine, index, now := fsm.New(fsm.Options{}), uint64(0), time.Now()
	apply := func(identity string, cmd *commandv1.Command) *commandv1.Result {
		t.Helper()
		index++
		cmd.Version, cmd.Identity, cmd.StampedId, cmd.Time = fsm.CommandVersion, identity, fmt.Sprint("id-", index), now.UnixNano()
		res, err := machine.Apply(fsm.Position{Index: index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
		if err != nil || res[0].GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("%v: %v, %v", cmd, res, err)
		}
		return res[0]
	}
	rollOut := func(identity, digest string, fails bool) {
		t.Helper()
		apply(identity, &commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{Digest: digest, Size: 1, Module: "m"}}})
		r := apply(identity, &commandv1.Command{Op: &commandv1.Command_StartRollout{
			StartRollout: &commandv1.StartRollout{Module: "m", Digest: digest},
		}}).GetRollout()
		apply(leader, &commandv1.Command{Op: &commandv1.Command_AdvanceRollout{AdvanceRollout: &commandv1.AdvanceRollout{
			Id: r.GetId(), SeenModifyRevision: r.GetModifyRevision(),
			Step: map[bool]commandv1.AdvanceRollout_Step{true: commandv1.AdvanceRollout_STEP_ROLL_BACK}[fails],
		}}})
	}
	want := func(digest string, next step, problem string) {
		t.Helper()
		if p := planModule(machine.Root(), "m", digest, now); p.step != next || !strings.Contains(p.problem, problem) || (p.problem == "") != (problem == "") {
			t.Errorf("plan = %+v, want step %d and the problem %q", p, next, problem)
		}
	}
	v1, v2 := "sha256:"+strings.Repeat("1", 64), "sha256:"+strings.Repeat("2", 64)

	want(v1, stepDeploy, "")
	rollOut(leader, v1, false)
	want(v1, stepNone, "")
	want(v2, stepDeploy, "")
	want("", stepUndeploy, "")

	rollOut(leader, v2, true)
	want(v2, stepNone, "failed")
	now = now.Add(2 * rolloutRetry)
	want(v2, stepDeploy, "failed")

	apply(operator, &commandv1.Command{Op: &commandv1.Command_UndeployModule{UndeployModule: &commandv1.UndeployModule{Name: "m"}}})
	want(v2, stepNone, operator)
	rollOut(operator, v1, false)
	want(v2, stepNone, operator)
	want("", stepNone, "")
	want(v1, stepDeploy, "") // the operator has handed it back
}
