// Package doctor implements the "trivet doctor" command.
package doctor

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/network"
)

// kindLocal is the kind of the findings about this machine.
const kindLocal = "local"

// A LocalChecker returns findings about this machine, without their kind and target.
// editHosts is set by --hosts.
type LocalChecker func(ctx context.Context, a *cli.App, editHosts bool) []Finding

// NewCommand returns the "trivet doctor" command.
func NewCommand(a *cli.App) *cobra.Command {
	return newCommand(a, func(context.Context, *cli.App, bool) []Finding { return nil })
}

// WithLocalChecks is like NewCommand and adds findings about this machine.
func WithLocalChecks(check LocalChecker) cli.Factory {
	return func(a *cli.App) *cobra.Command { return newCommand(a, check) }
}

func newCommand(a *cli.App, checkLocal LocalChecker) *cobra.Command {
	var all, editHosts bool
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Diagnose client and cluster problems",
		Long: `Diagnose client and cluster problems.

Checks your credentials and the cluster's servers, nodes, module bundles,
modules, sinks, certificates and intercepts. One reachable server is enough,
even without a leader. Most checks need the operator or viewer role.

It also tries each network mode of "trivet run" on this machine, and what commands,
sessions, volumes and queries need. That takes no cluster and no password, except
that the hosts file is tried only with --hosts.

The exit code is 1 if a finding is critical or unknown. Warnings do not affect
it. docs/guides/operate/runbook.md describes each check and its repair.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var local []Finding
			var wg sync.WaitGroup
			wg.Go(func() { local = checkLocal(cmd.Context(), a, editHosts) })
			ctx, cancel := a.TimeoutOr(cmd.Context(), cli.AllServersTimeout)
			defer cancel()
			var findings []Finding
			c, contextErr := a.Context()
			if contextErr == nil {
				findings = dialAndDiagnose(ctx, c)
			}
			wg.Wait()
			for _, f := range local {
				f.Kind, f.Target = kindLocal, runtime.GOOS
				findings = append(findings, f)
			}
			if len(findings) == 0 {
				return contextErr
			}
			sortFindings(findings)
			if !all && !a.Printer().Format.Structured() && slices.ContainsFunc(findings, Finding.IsProblem) {
				findings = slices.DeleteFunc(findings, func(f Finding) bool {
					absentMode := f.Kind == kindLocal && f.Level == "skipped"
					wasAskedFor := f.Kind == kindLocal && editHosts
					return (f.Level == "ok" && !wasAskedFor) || absentMode
				})
			}
			if err := render.List(a.Printer(), findings, 0, "findings", []render.Column[Finding]{
				{Name: "KIND", Value: func(f Finding) string { return f.Kind }},
				{Name: "TARGET", Value: func(f Finding) string { return f.Target }},
				{Name: "CHECK", Value: func(f Finding) string { return f.Check }},
				{Name: "LEVEL", Value: func(f Finding) string { return f.Level }},
				{Name: "MESSAGE", Value: func(f Finding) string { return f.Message }},
				{Name: "HINT", Value: func(f Finding) string { return f.Hint }},
			}); err != nil {
				return err
			}
			if editHosts && contextErr != nil {
				// This is how a new laptop is checked, before it has a cluster.
				fmt.Fprintf(a.Err, "Only this machine was checked: %s\n", errs.From(contextErr).Message)
				return Judge(findings)
			}
			return cmp.Or(contextErr, Judge(findings))
		},
	}
	cmd.Flags().BoolVar(&all, "all", false, "Show passing checks even when there are problems")
	cmd.Flags().BoolVar(&editHosts, "hosts", false, "Also try \"connect --hosts\", which needs an administrator's permission")
	return cmd
}

func dialAndDiagnose(ctx context.Context, c client.Context) []Finding {
	loggedIn, err := c.Login(ctx)
	if err != nil {
		return []Finding{describeError(c.Name, "login", err)}
	}
	servers, err := cli.DialListedServers(ctx, loggedIn)
	if err != nil {
		return []Finding{describeError(c.Name, "address", err)}
	}
	defer servers.Close()
	return append(Diagnose(ctx, loggedIn, servers), checkOverlaps(network.LocalSubnets(), fetchServiceSubnets(ctx, servers))...)
}
