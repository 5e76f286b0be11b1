package module

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/client/modview"
	"trivet/cmd/trivet/internal/cli"
	modulev1 "trivet/proto/trivet/module/v1"
)

// strategyFlags are the flags that configure a rollout.
type strategyFlags struct {
	waves          []uint
	bake           time.Duration
	maxUnavailable uint32
	maxFailed      uint32
	skipPreflight  bool
}

func addStrategyFlags(cmd *cobra.Command) *strategyFlags {
	f, flags := new(strategyFlags), cmd.Flags()
	flags.UintSliceVar(&f.waves, "waves", nil, "Cumulative `percentages` of nodes per wave; a final 100 is implied")
	flags.DurationVar(&f.bake, "bake", 0, "How long each wave must stay healthy before the rollout continues")
	flags.Uint32Var(&f.maxUnavailable, "max-unavailable", 0, "Maximum `number` of nodes that are starting or failed at once (default no limit)")
	flags.Uint32Var(&f.maxFailed, "max-failed", 0, "Maximum `percentage` of a wave's nodes that may fail")
	flags.BoolVar(&f.skipPreflight, "skip-preflight", false, "Do not check the module on all nodes before the first wave")
	return f
}

func (f *strategyFlags) strategy() *modulev1.Strategy {
	s := &modulev1.Strategy{
		MaxUnavailable:   f.maxUnavailable,
		BakeTime:         durationpb.New(f.bake),
		FailureThreshold: f.maxFailed,
		SkipPreflight:    f.skipPreflight,
	}
	for _, w := range f.waves {
		s.Waves = append(s.Waves, uint32(w))
	}
	if n := len(s.Waves); n > 0 && s.Waves[n-1] < 100 {
		s.Waves = append(s.Waves, 100)
	}
	return s
}

func newDeployCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "deploy MODULE",
		Short: "Deploy a module to the nodes",
		Long: `Upload a module and roll it out to the nodes that have modules enabled,
replacing any version with the same name. MODULE is a bundle, an eBPF object or
source, a directory, a built-in module, a Tricorder module.json, or an OCI
reference or layout.

Every node first loads the module without running it (the pre-flight check).
The nodes are then updated, in waves if --waves is set. If too many fail, all of
them return to the previous version. Disconnected nodes are skipped and catch up
when they reconnect.

The command waits for the rollout, and fails if it is rolled back or the module
runs on no node. Interrupting the command does not stop the rollout.

Requires the operator role.`,
		Example: `  # Deploy a built-in module to all nodes
  trivet module deploy exec-snoop

  # Deploy to 5%, 25% and then all of the nodes in zone a
  trivet module deploy ./exits --waves 5,25 --bake 10m --on zone=a`,
		Args: cli.OneArg("a MODULE"),
	}
	flags := addStrategyFlags(cmd)
	loader := NewLoader(a, cmd)
	selector := cmd.Flags().StringToString("on", nil, "Deploy only to nodes with these `labels` (KEY=VALUE,...)")
	return withWait(a, cmd, (*waiter).waitForRollout, func(ctx context.Context, api modulesAPI, args []string) (*modulev1.Module, error) {
		b, digest, err := push(ctx, api, loader, args[0])
		if err != nil {
			return nil, err
		}
		res, err := api.Deploy(ctx, &modulev1.DeployRequest{
			Name: b.Manifest.Name, Digest: digest.String(), Selector: *selector, Strategy: flags.strategy(),
		})
		return res.GetModule(), err
	})
}

func newRollbackCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "rollback NAME",
		Short: "Return a module to its previous version",
		Long: `Roll out the version that was deployed before the current one, to the same
nodes. Rolling back twice restores the current version.

A failed rollout rolls back automatically. To cancel one that is in progress,
use "trivet module abort".

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	flags := addStrategyFlags(cmd)
	return withWait(a, cmd, (*waiter).waitForRollout, func(ctx context.Context, api modulesAPI, args []string) (*modulev1.Module, error) {
		current, err := api.Get(ctx, &modulev1.GetRequest{Name: args[0]})
		if err != nil {
			return nil, err
		}
		req, err := modview.NewRollback(current.GetModule(), flags.strategy())
		if err != nil {
			return nil, err
		}
		res, err := api.Deploy(ctx, req)
		return res.GetModule(), err
	})
}

func newUndeployCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "undeploy NAME",
		Short: "Stop a module on all nodes",
		Long: `Stop a module on all nodes and abort its rollout, if any. The command waits for
the connected nodes and lists the others, which stop the module when they
reconnect.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	return withWait(a, cmd, (*waiter).waitForNodes, func(ctx context.Context, api modulesAPI, args []string) (*modulev1.Module, error) {
		res, err := api.Undeploy(ctx, &modulev1.UndeployRequest{Name: args[0]})
		return res.GetModule(), err
	})
}

// setRolloutState adds the --reason flag to cmd and returns the change that puts
// a module's rollout into the given state.
func setRolloutState(cmd *cobra.Command, state modulev1.RolloutState) changeFunc {
	reason := cmd.Flags().String("reason", "", "Explanatory `text` to show in the rollout's status")
	return func(ctx context.Context, api modulesAPI, args []string) (*modulev1.Module, error) {
		res, err := api.Control(ctx, &modulev1.ControlRequest{Name: args[0], State: state, Message: *reason})
		return res.GetModule(), err
	}
}

func newPauseCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "pause NAME",
		Short: "Pause a rollout",
		Long: `Pause a rollout. Nodes that already have the new version keep it.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	pause := setRolloutState(cmd, modulev1.RolloutState_ROLLOUT_STATE_PAUSED)
	cmd.RunE = withModules(a, func(ctx context.Context, api modulesAPI, args []string) error {
		m, err := pause(ctx, api, args)
		if err != nil {
			return err
		}
		return showModule(a, m)
	})
	return cmd
}

func newResumeCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "resume NAME",
		Short: "Resume a paused rollout",
		Long: `Resume a paused rollout and wait for it, as "trivet module deploy" does.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	return withWait(a, cmd, (*waiter).waitForRollout, setRolloutState(cmd, modulev1.RolloutState_ROLLOUT_STATE_RUNNING))
}

func newAbortCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "abort NAME",
		Short: "Cancel a rollout in progress",
		Long: `Cancel a rollout and wait for the nodes to return to their previous state.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	return withWait(a, cmd, (*waiter).waitForNodes, setRolloutState(cmd, modulev1.RolloutState_ROLLOUT_STATE_ABORTED))
}

func newRetryCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "retry NAME [NODE...]",
		Short: "Retry a module on nodes where it failed",
		Long: `Retry a module on the given nodes, or on all nodes where it failed. The command
fails if any of them fails again.

Requires the operator role.`,
		Args: cobra.MinimumNArgs(1),
	}
	return withWait(a, cmd, (*waiter).waitForRetry, func(ctx context.Context, api modulesAPI, args []string) (*modulev1.Module, error) {
		res, err := api.Retry(ctx, &modulev1.RetryRequest{Name: args[0], Nodes: args[1:]})
		return res.GetModule(), err
	})
}
