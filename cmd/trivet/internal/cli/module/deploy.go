package module

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// deployFlags say which nodes get a module, and in which order.
type deployFlags struct {
	on             map[string]string
	waves          []uint
	bake           time.Duration
	maxUnavailable uint32
	maxFailed      uint32
	noCheck, wait  bool
}

// strategy returns nil if all nodes get it at once and nobody waits for them.
func (f *deployFlags) strategy() *modulev1.Strategy {
	if len(f.waves) == 0 && f.bake == 0 && f.maxUnavailable == 0 && f.maxFailed == 0 {
		if !f.wait {
			return nil
		}
		return &modulev1.Strategy{FailureThreshold: 100}
	}
	s := &modulev1.Strategy{MaxUnavailable: f.maxUnavailable, BakeTime: int64(f.bake), FailureThreshold: f.maxFailed, Check: !f.noCheck}
	for _, w := range f.waves {
		s.Waves = append(s.Waves, uint32(w))
	}
	if n := len(s.Waves); n > 0 && s.Waves[n-1] < 100 {
		s.Waves = append(s.Waves, 100)
	}
	return s
}

func newDeployCmd(a *cli.App) *cobra.Command {
	var f deployFlags
	cmd := &cobra.Command{
		Use:   "deploy MODULE",
		Short: "Run a module on the nodes (role operator)",
		Long: `Push a module and run it on all nodes that have modules enabled, those that come later
included. What ran before under the same name is replaced.

With waves, all nodes say first whether they could run it. Then the first wave gets it, and each
next one after the bake time. When too many nodes fail, all go back to what ran before.`,
		Example: `  trivet module deploy exec-snoop && trivet module list
  trivet module deploy ./exits --waves 5,25 --bake 10m --max-failed 2 --on zone=a --wait`,
		Args: cli.OneArg("a module"),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), cli.DefaultTimeout)
			defer cancel()
			pool, err := a.Dial(ctx)
			if err != nil {
				return err
			}
			defer pool.Close()
			api := modulesvc.NewModulesClient(pool)
			b, digest, err := push(ctx, a, api, args[0])
			if err != nil {
				return err
			}
			m, err := api.Deploy(ctx, &modulev1.DeployRequest{Name: b.Manifest.Name, Digest: digest.String(), Selector: f.on, Strategy: f.strategy()})
			switch {
			case errs.Reason(err) == "MODULE_DEPLOYED":
				a.Printer().Notef("module %s runs already, as it is", b.Manifest.Name)
				return nil
			case err != nil:
				return err
			case !f.wait:
				return showModule(a, m)
			}
			return followRollout(cmd.Context(), a, api, m)
		},
	}
	flags := cmd.Flags()
	flags.StringToStringVar(&f.on, "on", nil, "only nodes with these `labels`: KEY=VALUE,…")
	flags.UintSliceVar(&f.waves, "waves", nil, "`percentages` of the nodes after each wave; the last is 100")
	flags.DurationVar(&f.bake, "bake", 0, "how long each wave has to do well before the next")
	flags.Uint32Var(&f.maxUnavailable, "max-unavailable", 0, "how many `nodes` may be without the module at a time (default: any number)")
	flags.Uint32Var(&f.maxFailed, "max-failed", 0, "`percentage` of a wave's nodes that may fail")
	flags.BoolVar(&f.noCheck, "no-check", false, "do not ask all nodes first whether they could run it")
	flags.BoolVar(&f.wait, "wait", false, "wait until all nodes have answered, or have gone back")
	return cmd
}

// rolloutPoll is how often a rollout is looked at that somebody waits for.
const rolloutPoll = 500 * time.Millisecond

// ReasonRolledBack: the rollout that somebody waited for has not come to its end.
const ReasonRolledBack = "ROLLED_BACK"

// followRollout tells how a rollout goes on until it has ended.
func followRollout(ctx context.Context, a *cli.App, api modulesvc.ModulesClient, m *modulev1.Module) error {
	id, said := m.GetRollout().GetId(), ""
	for {
		r := m.GetRollout()
		if line := describeRollout(m); line != said && r.GetId() == id {
			a.Printer().Notef("%s", line)
			said = line
		}
		switch {
		case r.GetId() != id:
			return errs.New(codes.Aborted, ReasonRolledBack, "another rollout of module %s has begun since", m.GetRow().GetName())
		case r.GetState() == commandv1.RolloutState_ROLLOUT_STATE_DONE:
			return showModule(a, m)
		case r.GetEndedAt() != 0:
			return errs.New(codes.Aborted, ReasonRolledBack, "the rollout of module %s has ended: %s", m.GetRow().GetName(), r.GetMessage()).
				WithHint("the nodes go back to what ran before")
		}
		select {
		case <-time.After(rolloutPoll):
		case <-ctx.Done():
			return ctx.Err()
		}
		res, err := api.List(ctx, new(modulev1.ListRequest))
		if err != nil {
			return err
		}
		for _, other := range res.GetModules() {
			if other.GetRow().GetName() == m.GetRow().GetName() {
				m = other
			}
		}
	}
}

// describeRollout says in one line how far a rollout is; "": there was none.
func describeRollout(m *modulev1.Module) string {
	r, p := m.GetRollout(), m.GetProgress()
	if r == nil {
		return ""
	}
	state := strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(r.GetState().String(), "ROLLOUT_STATE_")), "_", " ")
	switch {
	case r.GetEndedAt() != 0:
		return strings.TrimSuffix(state+": "+r.GetMessage(), ": ")
	case r.GetState() == commandv1.RolloutState_ROLLOUT_STATE_CHECKING:
		return fmt.Sprintf("checking: %d of %d nodes have answered", p.GetChecked(), p.GetNodes())
	}
	return fmt.Sprintf("%s, wave %d of %d: %d of %d nodes run it, %d failed", state, r.GetWave()+1, len(r.GetWaves()), p.GetSucceeded(), p.GetWave(), p.GetFailed())
}

func newUndeployCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "undeploy NAME",
		Short: "End a module on all nodes (role operator)",
		Args:  cli.OneArg("the name of a module"),
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, args []string) error {
			m, err := api.Undeploy(ctx, &modulev1.UndeployRequest{Name: args[0]})
			if err != nil {
				return err
			}
			return showModule(a, m)
		}),
	}
}

// newControlCmd makes a command that changes the state of a rollout.
func newControlCmd(a *cli.App, verb, short string, state commandv1.RolloutState) *cobra.Command {
	var why string
	cmd := &cobra.Command{
		Use:   verb + " NAME",
		Short: short + " (role operator)",
		Args:  cli.OneArg("the name of a module"),
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, args []string) error {
			m, err := api.Control(ctx, &modulev1.ControlRequest{Name: args[0], State: state, Message: why})
			if err != nil {
				return err
			}
			return showModule(a, m)
		}),
	}
	cmd.Flags().StringVar(&why, "why", "", "`text` that others see")
	return cmd
}

func newRetryCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "retry NAME [NODE…]",
		Short: "Have nodes try again that could not run a module (role operator)",
		Args:  cobra.MinimumNArgs(1),
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, args []string) error {
			m, err := api.Retry(ctx, &modulev1.RetryRequest{Name: args[0], Nodes: args[1:]})
			if err != nil {
				return err
			}
			return showModule(a, m)
		}),
	}
}

func newDeleteCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete NAME",
		Short: "Forget a module that no node has any more (role operator)",
		Args:  cli.OneArg("the name of a module"),
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, args []string) error {
			_, err := api.Delete(ctx, &modulev1.DeleteRequest{Name: args[0]})
			return err
		}),
	}
}
