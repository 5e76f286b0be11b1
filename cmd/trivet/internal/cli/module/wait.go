package module

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/timing/retry"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// maxNodeWarnings bounds the per-node warnings that one command prints.
const maxNodeWarnings = 10

// A changeFunc changes a module's desired state. It returns the module, and the function that
// waits for the outcome.
type changeFunc func(ctx context.Context, api modulesAPI, name string) (*modulev1.Module, confirmFunc, error)

type confirmFunc = func(*waiter, context.Context) error

// withWait adds the --wait flag to cmd and makes it run change, followed by its
// confirmation. Only an explicit --timeout limits the wait: a rollout can take hours.
func withWait(a *cli.App, cmd *cobra.Command, change changeFunc) *cobra.Command {
	wait := cmd.Flags().Bool("wait", true, "Wait for the nodes to confirm the change")
	cmd.RunE = withModules(a, func(ctx context.Context, api modulesAPI, args []string) error {
		m, confirm, err := change(ctx, api, args[0])
		if err != nil {
			return err
		}
		if !*wait {
			a.Printer().Notef("change accepted but not confirmed by any node; check with: trivet module list")
			return showModule(a, m)
		}
		if a.Flags.Timeout == 0 {
			ctx = cmd.Context()
		}
		w := &waiter{api: api, notef: a.Printer().Notef, module: m}
		if err := confirm(w, ctx); err != nil {
			return err
		}
		return showModule(a, w.module)
	})
	return cmd
}

// A waiter polls a module until the outcome of a change is known.
type waiter struct {
	api    modulesvc.ModulesClient
	notef  func(format string, args ...any)
	module *modulev1.Module // the latest state

	lastProgress string
	// lastCounts is the latest line for each wave, by index.
	lastCounts map[int]string
}

// waitForRollout returns nil if the rollout completes and the module runs on at
// least one node. Failures within the rollout's threshold are only warnings.
func (w *waiter) waitForRollout(ctx context.Context) error {
	w.lastCounts = map[int]string{}
	if err := w.poll(ctx, func() bool {
		w.printCounts()
		return w.isPausedBySilence() || (!modview.InProgress(w.module.GetRollout()) && w.settled())
	}); err != nil {
		return err
	}
	if w.isPausedBySilence() {
		name := w.module.GetName()
		return errs.Errorf(codes.FailedPrecondition, "rollout of module %s is paused: %s", name, w.module.GetRollout().GetMessage()).
			WithHint("if that is expected, continue with 'trivet module deploy %s'; "+
				"otherwise cancel with 'trivet module rollback %[1]s'", name)
	}
	w.warnAboutNodes()
	w.warnAboutCounts()
	running := w.view().NodesIn(modview.Running)
	if i := slices.IndexFunc(running, func(n modview.Instance) bool { return n.Table != "" }); i >= 0 {
		w.notef("upstream Tricorder agents write to the PostgreSQL table %s, which trivet's queries do not read; "+
			"they report no counts, so the version is untested there", running[i].Table)
	}
	return w.rolloutResult()
}

// warnAboutCounts reports what looks wrong with a version that has passed, because it was not clearly worse than before.
func (w *waiter) warnAboutCounts() {
	r := w.module.GetRollout()
	if r.GetState() != modulev1.RolloutState_ROLLOUT_STATE_DONE || r.GetRollback() || len(r.GetWaves()) == 0 {
		return
	}
	c := r.GetWaves()[len(r.GetWaves())-1].GetCounts()
	// A new filter is a good reason for such a change, so only the user can judge it.
	if before := c.GetPrevious(); yieldsFarLess(c, before) || yieldsFarLess(before, c) {
		w.notef("warning: this version gave %d rows for %d events, where the previous one gave %d for %d; "+
			"if you did not intend that, run 'trivet module rollback %s'",
			c.GetRows(), c.GetEvents(), before.GetRows(), before.GetEvents(), w.module.GetName())
	}
	switch {
	case c.GetFailed() > 0:
		w.notef("warning: %d of %d events failed, which is too few to roll back; see 'trivet module status %s'",
			c.GetFailed(), c.GetEvents(), w.module.GetName())
	case c.GetEvents() > 0 && c.GetRows() == 0:
		w.notef("warning: %d events gave no row; if you expected some, see 'trivet module status %s'", c.GetEvents(), w.module.GetName())
	}
}

const (
	// yieldFactor is how many times the rows per event must differ between versions for a warning.
	// Smaller differences come with the mix of events.
	yieldFactor = 4
	// minExpectedRows is the number of rows from which chance does not explain such a difference.
	minExpectedRows = 20
)

// yieldsFarLess reports whether a has far fewer rows for each handled event than b. Either may be nil.
func yieldsFarLess(a, b *modulev1.Counts) bool {
	handled := func(c *modulev1.Counts) float64 { return float64(c.GetEvents()) - float64(c.GetDropped()) }
	if b.GetRows() < minExpectedRows || handled(b) <= 0 {
		return false
	}
	expected := float64(b.GetRows()) * handled(a) / handled(b)
	return expected >= minExpectedRows && yieldFactor*float64(a.GetRows()) < expected
}

func (w *waiter) isPausedBySilence() bool {
	r := w.module.GetRollout()
	return r.GetSilent() && r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_PAUSED
}

// printCounts prints the counts of the waves that have new ones.
func (w *waiter) printCounts() {
	r := w.module.GetRollout()
	for i, wave := range r.GetWaves() {
		// While a wave runs, its line waits for all nodes, and for something to show.
		c, p := wave.GetCounts(), r.GetProgress()
		isRunning := modview.InProgress(r) && i+1 == int(r.GetWave())
		awaitsNodes := c.GetNodes()+p.GetFailed() < p.GetWaveSize()
		isPartial := isRunning && (awaitsNodes || c.GetEvents() == 0)
		if line := modview.DescribeWave(r, i); line != w.lastCounts[i] && !isPartial {
			w.notef("wave %d of %d: %s", i+1, len(r.GetWaves()), render.Clean(line))
			w.lastCounts[i] = line
		}
	}
}

// rolloutResult returns the outcome of a rollout that has ended.
func (w *waiter) rolloutResult() error {
	r, v := w.module.GetRollout(), w.view()
	if r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_DONE {
		return w.checkRunning()
	}
	outcome := "rolled back"
	if r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_ABORTED {
		outcome = "aborted"
	}
	if w.module.GetDeployed() && outcome != "aborted" {
		outcome += " to " + modview.NameVersion(w.module, w.module.GetDigest())
	}
	err := errs.New(codes.Aborted, "ROLLED_BACK", "rollout of module %s was %s: %s", v.Name, outcome, r.GetMessage())
	if !w.module.GetDeployed() {
		return err.WithHint("the module is not deployed")
	}
	return err.WithHint("the previous version is running on %d of %d nodes", len(v.NodesIn(modview.Running)), len(v.Nodes))
}

// waitForNodes returns nil if every connected node reaches the desired state.
func (w *waiter) waitForNodes(ctx context.Context) error {
	if err := w.poll(ctx, w.settled); err != nil {
		return err
	}
	w.warnAboutNodes()
	return w.checkNoFailures()
}

// waitForRetry is like waitForNodes, but the module must also be running.
func (w *waiter) waitForRetry(ctx context.Context) error {
	if err := w.waitForNodes(ctx); err != nil {
		return err
	}
	return w.checkRunning()
}

// poll refreshes w.module and prints progress until done returns true.
func (w *waiter) poll(ctx context.Context, done func() bool) error {
	name, rollout := w.module.GetName(), w.module.GetRollout().GetId()
	backoff := retry.Backoff{Min: 50 * time.Millisecond, Max: 500 * time.Millisecond}
	for !done() {
		w.printProgress()
		if err := backoff.Wait(ctx); err != nil {
			return unconfirmedError(name, err)
		}
		res, err := w.api.Get(ctx, &modulev1.GetRequest{Name: name})
		if err != nil {
			return unconfirmedError(name, err)
		}
		w.module = res.GetModule()
		if w.module.GetRollout().GetId() != rollout {
			return unconfirmedError(name, status.Error(codes.Aborted, "another rollout has started"))
		}
	}
	return nil
}

func unconfirmedError(module string, cause error) error {
	return errs.New(errs.Code(cause), "MODULE_UNCONFIRMED", "stopped waiting for module %s: %w", module, errs.From(cause)).
		WithHint("the change was accepted and may still take effect; check with: trivet module list")
}

func (w *waiter) view() modview.Module { return modview.NewModule(w.module) }

// settled reports whether every connected node has responded.
func (w *waiter) settled() bool {
	return len(w.view().NodesIn(modview.Pending, modview.Starting, modview.Stopping)) == 0
}

func (w *waiter) printProgress() {
	line := "waiting for the nodes to confirm"
	if r := w.module.GetRollout(); modview.InProgress(r) {
		line = modview.DescribeRollout(r)
	}
	if line != w.lastProgress {
		w.notef("%s", line)
		w.lastProgress = line
	}
}

func (w *waiter) warnAboutNodes() {
	nodes := w.view().NodesIn(modview.Failed, modview.Absent, modview.Skipped)
	for i, n := range nodes {
		switch {
		case i == maxNodeWarnings:
			w.notef("warning: %d more nodes are failed, absent or skipped; see: trivet module status %s", len(nodes)-i, w.module.GetName())
			return
		case n.State == modview.Absent:
			w.notef("warning: node %s is absent and will catch up when it reconnects or is undrained", n.Node)
		case n.State == modview.Skipped:
			w.notef("warning: node %s is skipped: %s", n.Node, n.Message)
		default:
			w.notef("warning: node %s failed: %s", n.Node, n.Message)
		}
	}
}

func (w *waiter) checkNoFailures() error {
	v := w.view()
	failed := v.NodesIn(modview.Failed)
	if len(failed) == 0 {
		return nil
	}
	return errs.Errorf(codes.Aborted, "module %s failed on %d of %d nodes; %s: %s",
		v.Name, len(failed), len(v.Nodes), failed[0].Node, failed[0].Message)
}

// checkRunning returns an error unless at least one node runs the module.
func (w *waiter) checkRunning() error {
	if len(w.view().NodesIn(modview.Running)) > 0 {
		return nil
	}
	if err := w.checkNoFailures(); err != nil {
		return err
	}
	return errs.Errorf(codes.FailedPrecondition, "module %s is not running: no matching node is connected", w.module.GetName()).
		WithHint("matching nodes start a deployed module when they connect; check their labels and modules.enabled setting")
}
