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
	"trivet/internal/output/render"
	"trivet/modules"
	modulev1 "trivet/proto/trivet/module/v1"
)

// defaultBake lets a module whose events come every few seconds fail on some, and is still short
// enough for an author who is waiting.
const defaultBake = 10 * time.Second

func newDeployCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "deploy MODULE",
		Short:      "Deploy a module to the nodes, or continue a paused or failed rollout",
		SuggestFor: []string{"resume", "retry", "apply", "install", "start"},
		Long: `Upload a module and roll it out to the nodes that have modules enabled. It
replaces any version with the same name. MODULE is a bundle, an eBPF object or
source, a directory, a built-in module, a Tricorder module.json, or an OCI
reference or layout.

MODULE can also be the name of a module in the cluster. The command then resumes
a paused rollout, retries the nodes on which the module failed, or restarts a
module that "module delete" has stopped, with the same parameters and nodes.
A built-in module that is running gets this release's version. It keeps its
nodes and each parameter, unless you give --on or that --param.

The module records all processes of its nodes, unless you limit it with -n,
--namespaces or -w. It keeps that scope until you set another, or remove it with
-A. With --for, the servers stop the module after that time.

First, every node loads the module without running it (the pre-flight check).
Then the nodes are updated, in waves if you set --waves. Disconnected nodes are
updated when they reconnect.

Each wave runs for the bake time. Its events, failures, drops and restarts are
then compared with those of the previous version. If the new version is clearly
worse, all nodes roll back. If it produces no events although the previous
version did, the rollout pauses.

The command waits for the rollout. It fails if the rollout is rolled back or
pauses by itself, or if the module runs on no node. Interrupting the command
does not stop the rollout.

Requires the operator role.` + SourceHelp,
		Example: `  # Deploy a built-in module to all nodes
  trivet module deploy exec-snoop

  # Record the files that one workload opens, for a day
  trivet module deploy open-snoop -n shop -w checkout --for 1d

  # Deploy to 5%, 25% and then all of the nodes in zone a
  trivet module deploy ./exits --waves 5,25 --bake 10m --on zone=a`,
		Args: cli.OneArg("a MODULE"),
	}
	loader, flags := NewLoader(a, cmd), cmd.Flags()
	req := &modulev1.DeployRequest{Strategy: new(modulev1.Strategy)}
	waves := flags.UintSlice("waves", nil, "Cumulative `percentages` of nodes to update in each wave; a last wave of 100 is implied")
	bake := flags.Duration("bake", 0,
		"How long each wave runs before it is evaluated (default "+defaultBake.String()+", or 0 for a built-in module)")
	flags.Uint32Var(&req.Strategy.FailureThreshold, "max-failed", 0, "Maximum `percentage` of a wave's nodes that may fail")
	flags.BoolVar(&req.Strategy.SkipPreflight, "skip-preflight", false, "Do not check the module on all nodes before the first wave")
	flags.StringToStringVar(&req.Selector, "on", nil, "Deploy only to nodes with these `labels` (KEY=VALUE,...), or with '' to all")
	on := flags.Lookup("on")
	on.Value = clearableLabels{on.Value, &req.Selector}
	var limits limitFlags
	limits.add(a, cmd)
	withWait(a, cmd, func(ctx context.Context, api modulesAPI, name string) (*modulev1.Module, confirmFunc, error) {
		if err := limits.apply(ctx, a, cmd, api, req); err != nil {
			return nil, nil, err
		}
		if n := len(*waves); n > 0 && (*waves)[n-1] < 100 {
			*waves = append(*waves, 100)
		}
		req.Name = name
		req.Strategy.Waves = render.Map(*waves, func(w uint) uint32 { return uint32(w) })
		if flags.Changed("bake") {
			req.Strategy.BakeTime = durationpb.New(*bake)
		}
		return deploy(ctx, a, api, loader, req)
	})
	return loader.allowSudo(cmd)
}

// deploy uploads the module that req names, unless the cluster has it, and sends req.
func deploy(
	ctx context.Context, a *cli.App, api modulesAPI, loader *Loader, req *modulev1.DeployRequest,
) (*modulev1.Module, confirmFunc, error) {
	stored, err := findStored(ctx, api, loader, req.GetName())
	if err != nil {
		return nil, nil, err
	}
	rollingOut, failing := modview.InProgress(stored.GetRollout()), isFailing(stored)
	stopped := !stored.GetDeployed() && stored.GetDigest() != ""
	// With nothing to continue, the name of a built-in module means the version in this program.
	builtin := slices.Contains(modules.Names(), req.GetName())
	// Under "sudo trivet dev", that of another release would need a signature.
	hasNothingToRetry := (!failing && !stopped) || loader.isSudoDev()
	switch {
	case stored == nil || (builtin && !rollingOut && hasNothingToRetry):
		err = upload(ctx, a, api, loader, req, builtin)
	case req.Selector != nil && len(req.GetSelector()) == 0:
		req.Digest = stored.GetDigest() // without one, the server keeps the nodes
	}
	if err != nil {
		return nil, nil, err
	}
	res, err := api.Deploy(ctx, req)
	if err == nil {
		err = checkLimited(ctx, api, req, res.GetModule())
	}
	if startedNone := !rollingOut && res.GetModule().GetRollout().GetId() == stored.GetRollout().GetId(); startedNone {
		return res.GetModule(), (*waiter).waitForRetry, err
	}
	return res.GetModule(), (*waiter).waitForRollout, err
}

// upload pushes the module that req names, and makes req deploy that version.
func upload(ctx context.Context, a *cli.App, api modulesAPI, loader *Loader, req *modulev1.DeployRequest, builtin bool) error {
	if builtin {
		if err := keepSettings(ctx, a, api, loader, req); err != nil {
			return err
		}
	}
	b, digest, err := push(ctx, api, loader, req.GetName())
	if err != nil {
		return err
	}
	req.Name, req.Digest = b.Manifest.Name, digest.String()
	if req.GetStrategy().GetBakeTime() == nil && !builtin {
		setDefaultBake(ctx, api, req)
	}
	return nil
}

// findStored returns the module in the cluster that name means, or nil.
func findStored(ctx context.Context, api modulesAPI, loader *Loader, name string) (*modulev1.Module, error) {
	if !loader.canBeDeployed(name) {
		return nil, nil
	}
	res, err := api.Get(ctx, &modulev1.GetRequest{Name: name})
	if err != nil && errs.Code(err) != codes.NotFound {
		return nil, err
	}
	m := res.GetModule()
	if m.GetDeployed() && !modview.InProgress(m.GetRollout()) && !isFailing(m) {
		// There is nothing to continue, and "deployed" would mislead a user who has meant a directory.
		return m, refuseBarePath(name)
	}
	return m, nil
}

func isFailing(m *modulev1.Module) bool {
	return m.GetDeployed() && len(modview.NewModule(m).NodesIn(modview.Failed)) > 0
}

// setDefaultBake gives req the default bake time if it starts the rollout of a new version.
func setDefaultBake(ctx context.Context, api modulesAPI, req *modulev1.DeployRequest) {
	res, _ := api.Get(ctx, &modulev1.GetRequest{Name: req.GetName()}) // a new module is not found
	// A rollout that is in progress has its own bake time, and the current version needs none.
	if m := res.GetModule(); !modview.InProgress(m.GetRollout()) && m.GetDigest() != req.GetDigest() {
		req.Strategy.BakeTime = durationpb.New(defaultBake)
	}
}

func newRollbackCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "rollback NAME",
		Short:      "Cancel a rollout, or return a module to its previous version",
		SuggestFor: []string{"abort", "cancel", "undo"},
		Long: `If a rollout is running or paused, cancel it and wait for the nodes to return to
their previous state.

Otherwise, roll out the previous version to the same nodes. Each rollback goes
back one more version, skipping versions that were themselves rolled back. To
choose a version, use --to-version.

A failed rollout rolls back automatically, without this command.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	to := cmd.Flags().String("to-version", "", "Roll back to this `version` or digest, as listed by 'trivet module status'")
	cli.CompleteNoFiles(cmd, "to-version")
	return withWait(a, cmd, func(ctx context.Context, api modulesAPI, name string) (*modulev1.Module, confirmFunc, error) {
		current, err := api.Get(ctx, &modulev1.GetRequest{Name: name})
		if err != nil {
			return nil, nil, err
		}
		if modview.InProgress(current.GetModule().GetRollout()) && *to == "" {
			res, err := api.Control(ctx, &modulev1.ControlRequest{Name: name, State: modulev1.RolloutState_ROLLOUT_STATE_ABORTED})
			return res.GetModule(), (*waiter).waitForNodes, err
		}
		req, err := modview.NewRollback(current.GetModule(), *to)
		if err != nil {
			return nil, nil, err
		}
		res, err := api.Deploy(ctx, req)
		return res.GetModule(), (*waiter).waitForRollout, err
	})
}

func newPauseCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "pause NAME",
		Short: "Pause a rollout",
		Long: `Nodes that already have the new version keep it. To resume the rollout, run
"trivet module deploy NAME". To cancel it, run "trivet module rollback NAME".

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
		RunE: withModules(a, func(ctx context.Context, api modulesAPI, args []string) error {
			res, err := api.Control(ctx, &modulev1.ControlRequest{Name: args[0], State: modulev1.RolloutState_ROLLOUT_STATE_PAUSED})
			if err != nil {
				return err
			}
			return showModule(a, res.GetModule())
		}),
	}
}
