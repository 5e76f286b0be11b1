package cli

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// CompletionTimeout limits how long shell completion waits for the cluster.
const CompletionTimeout = time.Second

// CompleteFirstArg restricts fn to the first positional argument.
func CompleteFirstArg(fn cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return fn(cmd, args, prefix)
	}
}

// completeFromAPI completes the names that list returns. It ignores errors, since
// completion cannot display them.
func (a *App) completeFromAPI(list func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error)) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
		ctx, cancel := context.WithTimeout(cmd.Context(), CompletionTimeout)
		defer cancel()
		c, err := a.Context()
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		pool, err := client.Dial(ctx, c, client.Options{Consistency: client.Stale})
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer pool.Close()
		all, err := list(ctx, operatorsvc.NewOperatorClient(pool))
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return withPrefix(all, prefix), cobra.ShellCompDirectiveNoFileComp
	}
}

func withPrefix(all []string, prefix string) []string {
	var out []string
	for _, name := range all {
		if strings.HasPrefix(name, prefix) {
			out = append(out, render.Clean(name))
		}
	}
	return out
}

// CompleteWorkloads completes workload names, also after a kind, as in "deploy/".
func (a *App) CompleteWorkloads() cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		kind, _, hasKind := strings.Cut(prefix, "/")
		return a.completeFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
			c, _ := a.Context() // completeFromAPI has checked it
			r, err := api.ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: c.Namespace})
			var out []string
			for _, w := range r.GetWorkloads() {
				if !hasKind {
					out = append(out, w.GetName())
				} else if isKind(kind, w.GetKind()) {
					out = append(out, kind+"/"+w.GetName())
				}
			}
			return out, err
		})(cmd, args, prefix)
	}
}

// completeNamespaces completes the namespaces in which the user can see a workload.
func (a *App) completeNamespaces() cobra.CompletionFunc {
	return a.completeFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{})
		namespaces := render.Map(r.GetWorkloads(), (*operatorv1.Workload).GetNamespace)
		slices.Sort(namespaces)
		return slices.Compact(namespaces), err
	})
}

// newCompletionCommand returns the "trivet completion" command.
func newCompletionCommand() *cobra.Command {
	return &cobra.Command{
		Use:       "completion bash|zsh|fish|powershell",
		Short:     "Print a shell completion script",
		Example:   "  source <(trivet completion bash)\n  trivet completion fish | source",
		Args:      cobra.MatchAll(OneArg("a shell"), cobra.OnlyValidArgs),
		ValidArgs: []string{"bash", "zsh", "fish", "powershell"},
		RunE: func(cmd *cobra.Command, args []string) error {
			root, out := cmd.Root(), cmd.OutOrStdout()
			switch args[0] {
			case "bash":
				return root.GenBashCompletionV2(out, true)
			case "zsh":
				return root.GenZshCompletion(out)
			case "fish":
				return root.GenFishCompletion(out, true)
			}
			return root.GenPowerShellCompletionWithDesc(out)
		},
	}
}

// CompleteServers completes server names.
func (a *App) CompleteServers() cobra.CompletionFunc {
	return a.completeFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.Status(ctx, &operatorv1.StatusRequest{})
		return render.Map(r.GetServers(), (*operatorv1.Server).GetName), err
	})
}

// CompletePolicies completes policy names.
func (a *App) CompletePolicies() cobra.CompletionFunc {
	return a.completeFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.ListPolicies(ctx, &operatorv1.ListPoliciesRequest{})
		return render.Map(r.GetPolicies(), (*operatorv1.Policy).GetName), err
	})
}

// CompleteContexts completes context names.
func (a *App) CompleteContexts(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
	f, err := a.ContextFile()
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return withPrefix(f.Names(), prefix), cobra.ShellCompDirectiveNoFileComp
}

// CompleteValues completes from a fixed list.
func CompleteValues(words ...string) cobra.CompletionFunc {
	return func(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
		return withPrefix(words, prefix), cobra.ShellCompDirectiveNoFileComp
	}
}

// CompleteFlag registers fn for a flag of cmd. It panics if the flag is undefined.
func CompleteFlag(cmd *cobra.Command, flag string, fn cobra.CompletionFunc) {
	if err := cmd.RegisterFlagCompletionFunc(flag, fn); err != nil {
		panic(err)
	}
}

// CompleteNoFiles keeps the shell from offering file names as the values of flags.
func CompleteNoFiles(cmd *cobra.Command, flags ...string) {
	for _, flag := range flags {
		CompleteFlag(cmd, flag, cobra.NoFileCompletions)
	}
}
