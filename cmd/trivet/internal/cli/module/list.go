package module

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/module/modbundle"
	"trivet/internal/output/render"
	"trivet/modules"
	modulev1 "trivet/proto/trivet/module/v1"
)

func showModule(a *cli.App, m *modulev1.Module) error {
	v := modview.NewModule(m)
	var counts []string
	for _, state := range []string{
		modview.Running, modview.Pending, modview.Starting, modview.Stopping, modview.Failed, modview.Absent, modview.Skipped,
	} {
		if n := len(v.NodesIn(state)); n > 0 {
			counts = append(counts, fmt.Sprintf("%d %s", n, state))
		}
	}
	text, r := v.State, m.GetRollout()
	aborted := r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_ABORTED
	rolledBack := r.GetRollback() && r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_DONE
	if text == "undeployed" {
		text = "deleted from the nodes"
	} else if aborted || rolledBack {
		text = "back at version " + modview.NameVersion(m, m.GetDigest())
	}
	if v.Scope != "" && m.GetDeployed() {
		text += " for " + v.Scope
	}
	if v.Until != nil {
		text += " until " + formatEnd(v)
	}
	if modview.InProgress(r) {
		text += "; " + v.Rollout
	} else if len(counts) > 0 {
		text += " (nodes: " + strings.Join(counts, ", ") + ")"
	}
	return a.Printer().Resultf(v, "module %s is %s", v.Name, text)
}

func formatEnd(v modview.Module) string {
	if v.Until == nil {
		return ""
	}
	return v.Until.Local().Format("Jan 2 15:04 MST")
}

func nodeCountColumn(name string, states ...string) render.Column[modview.Module] {
	count := func(v modview.Module) string {
		if v.State == modview.Asked {
			return "" // only its user knows
		}
		return strconv.Itoa(len(v.NodesIn(states...)))
	}
	return render.Column[modview.Module]{Name: name, Value: count}
}

var listColumns = []render.Column[modview.Module]{
	{Name: "NAME", Value: func(v modview.Module) string { return v.Name }},
	{Name: "VERSION", Value: func(v modview.Module) string {
		if v.NextVersion == "" {
			return v.Version
		}
		return v.Version + "->" + v.NextVersion
	}},
	{Name: "STATE", Value: func(v modview.Module) string { return v.State }},
	nodeCountColumn("RUNNING", modview.Running),
	nodeCountColumn("PENDING", modview.Pending, modview.Starting, modview.Stopping),
	nodeCountColumn("FAILED", modview.Failed),
	nodeCountColumn("ABSENT", modview.Absent),
	{Name: "ROLLOUT", MaxWidth: 56, Value: func(v modview.Module) string { return v.Rollout }},
	{Name: "ERROR", MaxWidth: 32, Value: func(v modview.Module) string {
		failed := v.NodesIn(modview.Failed)
		if len(failed) == 0 {
			return ""
		}
		line, _, _ := strings.Cut(failed[0].Message, "\n")
		return failed[0].Node + ": " + line
	}},
	{Name: "SKIPPED", Wide: true, Value: nodeCountColumn("", modview.Skipped).Value},
	{Name: "DIGEST", Wide: true, Value: func(v modview.Module) string { return v.Digest }},
}

// limitColumns follow listColumns if any module has a scope or an end.
var limitColumns = []render.Column[modview.Module]{
	{Name: "SCOPE", MaxWidth: 56, Value: func(v modview.Module) string { return v.Scope }},
	{Name: "UNTIL", Value: formatEnd},
}

func newListCmd(a *cli.App) *cobra.Command {
	list := withModules(a, func(ctx context.Context, api modulesAPI, _ []string) error {
		res, err := api.List(ctx, new(modulev1.ListRequest))
		if err != nil {
			return err
		}
		all, columns := modview.ListModules(res), listColumns
		if slices.ContainsFunc(all, func(v modview.Module) bool { return v.Scope != "" || v.Until != nil }) {
			columns = slices.Concat(columns, limitColumns)
		}
		return render.List(a.Printer(), all, res.GetRevision(), "modules", columns)
	})
	return &cobra.Command{
		Use:        "list",
		Short:      "List the cluster's modules and the built-in ones",
		Aliases:    []string{"ls"},
		SuggestFor: []string{"builtins", "get"},
		Long: `For each module in the cluster, show its latest rollout and the number of nodes
in each state. The state "absent" means that a node is disconnected. The node is
updated when it reconnects.

A built-in module that runs only for a user's "module watch" has the state
"watched", and a line for each such command. A module that was uploaded but
never deployed has the state "pushed".

Long messages are shortened. To see them in full, use -o yaml, which lists only
the modules in the cluster.

Requires the operator or viewer role.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			// The built-in modules appear without a cluster too.
			return cmp.Or(list(cmd, args), listBuiltins(a.Printer()))
		},
	}
}

func listBuiltins(out *render.Printer) error {
	if out.Format.Structured() {
		return nil
	}
	manifests, err := modules.List()
	if err != nil {
		return err
	}
	fmt.Fprintln(out.Out)
	return render.List(out, manifests, 0, "modules", []render.Column[*modbundle.Manifest]{
		{Name: "BUILT-IN", Value: func(m *modbundle.Manifest) string { return m.Name }},
		{Name: "DESCRIPTION", Value: func(m *modbundle.Manifest) string { return m.Description }},
	})
}
