package module

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/errs"
	"trivet/internal/module/modscope"
	"trivet/internal/output/render"
	"trivet/internal/rows/rowfilter"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset"
)

// limitFlags holds the flags that give a deployment a scope and an end.
type limitFlags struct {
	namespaces, workloads []string
	all                   bool
	duration              time.Duration
}

func (l *limitFlags) add(a *cli.App, cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringSliceVar(&l.namespaces, "namespaces", nil, "Record only the namespaces with these `names`; -n takes one")
	f.StringSliceVarP(&l.workloads, "workload", "w", nil, "Record only the workload with this `name` (repeatable)")
	f.BoolVarP(&l.all, "all-namespaces", "A", false, "Record all processes again, after a deployment with a scope")
	f.DurationVar(&l.duration, "for", 0, "Stop the module after this duration, or with 0 never")
	cli.CompleteFlag(cmd, "workload", a.CompleteWorkloads())
}

// apply sets the scope and the duration of req. No default namespace applies, because the
// deployment would silently lack the others.
func (l *limitFlags) apply(ctx context.Context, a *cli.App, cmd *cobra.Command, api modulesAPI, req *modulev1.DeployRequest) error {
	if cmd.Flags().Changed("for") {
		req.Duration = durationpb.New(l.duration)
	}
	scope := &modulev1.Scope{Namespaces: l.namespaces}
	if a.HasNamespaceFlag() {
		scope.Namespaces = append(scope.Namespaces, a.Flags.Namespace)
	}
	for _, ref := range l.workloads {
		name, err := parseWorkload(ref)
		if err != nil {
			return err
		}
		scope.Workloads = append(scope.Workloads, name)
	}
	switch {
	case l.all && !modscope.IsEmpty(scope):
		return render.Usagef("-A cannot be combined with -n, --namespaces or -w")
	case l.all || !modscope.IsEmpty(scope):
		req.Scope = scope
		warnOfUnknownNames(ctx, a, api, scope)
	}
	return nil
}

// parseWorkload returns the name that the rows of a workload have.
func parseWorkload(ref string) (string, error) {
	conditions, err := modview.ParseConditions("", ref, nil)
	name := rowfilter.Required(conditions, rowset.ColumnWorkload)
	if err == nil && name == "" {
		err = render.Usagef("a module is deployed for workloads, and %q is none", ref).WithHint("name the workload, as 'trivet list' does")
	}
	return name, err
}

// warnOfUnknownNames is no refusal, because a module may be meant to see a workload's first start.
func warnOfUnknownNames(ctx context.Context, a *cli.App, api modulesAPI, scope *modulev1.Scope) {
	all, err := cli.ListWorkloads(ctx, api.pool, "")
	if err != nil {
		return // the deployment reports the cause
	}
	all = slices.DeleteFunc(all, func(w *operatorv1.Workload) bool { return !modscope.Includes(scope, w.GetNamespace(), w.GetName()) })
	for _, name := range slices.Concat(scope.GetNamespaces(), scope.GetWorkloads()) {
		if !slices.ContainsFunc(all, func(w *operatorv1.Workload) bool { return w.GetNamespace() == name || w.GetName() == name }) {
			a.Printer().Notef("Warning: %q selects no workload at present; run 'trivet list -A' to check the name", name)
		}
	}
}

// checkLimited cancels a rollout if a server of the last release has ignored its scope or its end.
func checkLimited(ctx context.Context, api modulesAPI, req *modulev1.DeployRequest, m *modulev1.Module) error {
	lacksScope := !modscope.IsEmpty(req.GetScope()) && m.GetRollout().GetScope() == nil
	lacksEnd := req.GetDuration().AsDuration() > 0 && m.GetRollout().GetModuleEndTime() == nil
	if !lacksScope && !lacksEnd {
		return nil
	}
	hint := "upgrade the servers"
	abort := &modulev1.ControlRequest{Name: m.GetName(), State: modulev1.RolloutState_ROLLOUT_STATE_ABORTED}
	if _, err := api.Control(ctx, abort); err != nil {
		hint = "it may now run without them; stop it with 'trivet module delete " + m.GetName() + "', and " + hint
	}
	return errs.Errorf(codes.FailedPrecondition, "the server cannot give a module a scope or an end").WithHint("%s", hint)
}
