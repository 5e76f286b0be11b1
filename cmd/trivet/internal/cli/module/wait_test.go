package module

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	"trivet/test/kit/errtest"
)

// finalState is a module service whose Get always returns the same module.
type finalState struct {
	modulesvc.ModulesClient
	module *modulev1.Module
}

func (s finalState) Get(context.Context, *modulev1.GetRequest, ...grpc.CallOption) (*modulev1.GetResponse, error) {
	return &modulev1.GetResponse{Module: s.module}, nil
}

func TestWaiterOutcome(t *testing.T) {
	var (
		pending = &modulev1.Instance{Node: "a", State: modulev1.InstanceState_INSTANCE_STATE_PENDING}
		running = &modulev1.Instance{Node: "a", State: modulev1.InstanceState_INSTANCE_STATE_RUNNING}
		failed  = &modulev1.Instance{Node: "b", State: modulev1.InstanceState_INSTANCE_STATE_FAILED, Message: "no BTF"}
		absent  = &modulev1.Instance{Node: "c", State: modulev1.InstanceState_INSTANCE_STATE_RUNNING, Absent: true}

		end        = timestamppb.Now()
		done       = &modulev1.Rollout{State: modulev1.RolloutState_ROLLOUT_STATE_DONE, EndTime: end}
		rolledBack = &modulev1.Rollout{State: modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK, EndTime: end, Message: "a: verifier error"}
		aborted    = &modulev1.Rollout{State: modulev1.RolloutState_ROLLOUT_STATE_ABORTED, EndTime: end}
	)
	module := func(r *modulev1.Rollout, instances ...*modulev1.Instance) *modulev1.Module {
		return &modulev1.Module{Name: "snoop", Deployed: true, Rollout: r, Instances: instances}
	}
	deploy, undeploy, retry := (*waiter).waitForRollout, (*waiter).waitForNodes, (*waiter).waitForRetry
	for _, tc := range []struct {
		name                   string
		confirm                func(*waiter, context.Context) error
		final                  *modulev1.Module
		wantReason, wantOutput string
	}{
		{"deployed", deploy, module(done, running), "", ""},
		{"tolerated failure", deploy, module(done, running, failed), "", "node b failed: no BTF"},
		{"absent node", deploy, module(done, running, absent), "", "node c is absent"},
		{"all nodes failed", deploy, module(done, failed), "ABORTED: failed on", "b: no BTF"},
		{"all nodes absent", deploy, module(done, absent), "FAILED_PRECONDITION: no matching node", "node c is absent"},
		{"no nodes", deploy, module(done), "FAILED_PRECONDITION: no matching node", "not running"},
		{"rolled back", deploy, module(rolledBack, running), "ROLLED_BACK", "a: verifier error"},
		{"aborted", deploy, module(aborted, running), "ROLLED_BACK", "aborted"},
		{"superseded", deploy, module(&modulev1.Rollout{Id: "next"}), "MODULE_UNCONFIRMED", "another rollout"},
		{"undeployed", undeploy, module(done), "", ""},
		{"undeploy skips absent node", undeploy, module(done, absent), "", "node c is absent"},
		{"undeploy failed", undeploy, module(done, failed), "ABORTED: failed on", "b: no BTF"},
		{"retry after an old rollback", retry, module(rolledBack, running), "", ""},
		{"retry failed", retry, module(done, running, failed), "ABORTED: failed on", "b: no BTF"},
		{"retry of absent node", retry, module(done, absent), "FAILED_PRECONDITION: no matching node", "node c is absent"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var out strings.Builder
			w := &waiter{
				api:    finalState{module: tc.final},
				module: module(&modulev1.Rollout{}, pending),
				notef:  func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) },
			}
			err := tc.confirm(w, t.Context())
			if (err == nil) != (tc.wantReason == "") || !errtest.Is(err, tc.wantReason) {
				t.Errorf("error = %v, want reason %q", err, tc.wantReason)
			}
			if got := fmt.Sprint(out.String(), err); !strings.Contains(got, tc.wantOutput) {
				t.Errorf("output = %q, want it to contain %q", got, tc.wantOutput)
			}
		})
	}
}

func TestChangeOfRowsPerEventIsShown(t *testing.T) {
	for _, tc := range []struct {
		events, dropped, rows uint64
		wantWarning           bool
	}{
		{2023, 0, 8, true},
		{2023, 0, 8000, true},
		{2023, 0, 500, false},
		{2023, 1900, 35, false}, // sampled
		{20, 0, 1, false},       // too few to tell
	} {
		counts := &modulev1.Counts{Events: tc.events, Dropped: tc.dropped, Rows: tc.rows, Previous: &modulev1.Counts{Events: 916, Rows: 273}}
		var out strings.Builder
		w := &waiter{notef: func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) }, module: &modulev1.Module{
			Instances: []*modulev1.Instance{{State: modulev1.InstanceState_INSTANCE_STATE_RUNNING}},
			Rollout: &modulev1.Rollout{
				State: modulev1.RolloutState_ROLLOUT_STATE_DONE, EndTime: timestamppb.Now(), Waves: []*modulev1.Wave{{Counts: counts}},
			},
		}}
		err := w.waitForRollout(t.Context())
		showsBoth := strings.Contains(out.String(), "(previous version: 916 events, 273 rows)")
		if err != nil || !showsBoth || strings.Contains(out.String(), "warning") != tc.wantWarning {
			t.Errorf("%+v: got %v and:\n%s", tc, err, &out)
		}
	}
}
