package cli

import (
	"cmp"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/output/render"
)

// A Factory creates a top-level command. Commands with the same name are merged,
// so several packages can add subcommands to one noun.
type Factory func(*App) *cobra.Command

// NewRoot builds the command tree.
func NewRoot(a *App, commands []Factory) *cobra.Command {
	root := Group(&cobra.Command{
		Use:   "trivet",
		Short: "Find what is wrong in a cluster, and reproduce it on your machine",
		Example: `  trivet top                                # which requests fail, and where
  trivet catch checkout --save bug.har      # keep the next failing request
  trivet run checkout -- dlv debug .        # your build, with the pod's network and environment
  trivet replay bug.har --expect 2xx        # send it that request; exits with 0 once it is fixed
  trivet run checkout -p 8080 -- go run .   # also receive live requests, but only your own`,
		Long: `Name a workload as the first argument, such as api, deploy/api or pod/db-0.
On Kubernetes, a kubeconfig is all you need. Elsewhere, first run "trivet login".
Each global flag also has an environment variable, such as TRIVET_NAMESPACE.

Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 permission
denied, 5 conflict, 6 unavailable, 7 timeout, 130 interrupted.`,
	})
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	root.SetFlagErrorFunc(flagError)
	a.addGlobalFlags(root.PersistentFlags())
	CompleteFlag(root, "context", a.CompleteContexts)
	CompleteFlag(root, "namespace", a.completeNamespaces())
	CompleteFlag(root, "output", CompleteValues("table", "wide", "json", "yaml", "jsonl"))
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		a.hasNamespaceFlag = cmd.Root().PersistentFlags().Changed("namespace")
		if err := cmp.Or(refuseNamespace(cmd), a.applyEnvironment(cmd.Root().PersistentFlags())); err != nil {
			return err
		}
		a.roles, a.completing = rolesFor(cmd), cmd.Name() == cobra.ShellCompRequestCmd
		return a.parseGlobalFlags(cmd)
	}
	for _, newCommand := range commands {
		mergeCommand(root, newCommand(a))
	}
	addVersionFlag(root)
	configureHelp(root)
	enforceUsage(root)
	return root
}

// addVersionFlag makes "trivet --version" do what "trivet version" does.
func addVersionFlag(root *cobra.Command) {
	version, _, err := root.Find([]string{"version"})
	if err != nil || version == root {
		return
	}
	wanted := root.Flags().Bool("version", false, version.Short)
	showHelp := root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if *wanted {
			return version.RunE(version, nil)
		}
		return showHelp(cmd, args)
	}
}

// enforceUsage makes cmd and its descendants fail with a usage error on an invalid
// command line. By default, cobra exits 0 for an unknown subcommand.
func enforceUsage(cmd *cobra.Command) {
	if !cmd.Runnable() {
		Group(cmd)
	}
	ApplyFlagRules(cmd.Flags())
	ApplyFlagRules(cmd.PersistentFlags())
	if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			err := cmp.Or(check(cmd, args), cmd.ValidateRequiredFlags(), cmd.ValidateFlagGroups(), validateDurations(cmd))
			if err == nil || errs.Code(err) == codes.InvalidArgument {
				return err
			}
			return render.Usagef("%w", err).WithHint("usage: %s", cmd.UseLine())
		}
	}
	for _, sub := range cmd.Commands() {
		enforceUsage(sub)
	}
}

// validateDurations rejects negative duration flags, which commands would
// otherwise treat as unset.
func validateDurations(cmd *cobra.Command) error {
	var invalid error
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if d, err := cmd.Flags().GetDuration(f.Name); err == nil && d < 0 {
			invalid = render.Usagef("--%s must not be negative", f.Name)
		}
	})
	return invalid
}

// mergeCommand adds cmd to parent. If parent already has a command with that name,
// their subcommands are merged.
func mergeCommand(parent, cmd *cobra.Command) {
	for _, existing := range parent.Commands() {
		if existing.Name() == cmd.Name() {
			for _, sub := range cmd.Commands() {
				cmd.RemoveCommand(sub)
				mergeCommand(existing, sub)
			}
			return
		}
	}
	parent.AddCommand(cmd)
}

func (a *App) addGlobalFlags(f *pflag.FlagSet) {
	f.StringVar(&a.Flags.Context, "context", "", "Use this `context` instead of the current one")
	f.StringVar(&a.Flags.kubeconfig, "kubeconfig", "", "Use the Kubernetes cluster in this kubeconfig `file`")
	f.StringVar(&a.Flags.kubeContext, "kube-context", "", "Use this `context` from the kubeconfig")
	f.StringVar(&a.Flags.managerNamespace, "manager-namespace", "", "Look for trivet's servers in this `namespace`")
	f.StringArrayVar(&a.Flags.Servers, "server", nil,
		"Server `address`, overriding the context (repeatable)")
	f.StringVarP(&a.Flags.Namespace, "namespace", "n", "", "Use this `namespace`")
	f.StringVarP(&a.Flags.output, "output", "o", "table", "Output `format`: table, wide, json, yaml or jsonl")
	f.DurationVar(&a.Flags.Timeout, "timeout", 0, "Time to wait before giving up (default 15s for most commands)")
	f.SortFlags = false
}

// FlagVariable returns the name of the environment variable that sets a global flag.
func FlagVariable(flag string) string {
	return "TRIVET_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// applyEnvironment fills unset global flags from TRIVET_<NAME> variables.
func (a *App) applyEnvironment(f *pflag.FlagSet) error {
	var firstErr error
	// A cluster that is named on the command line beats one in the environment.
	overridden := map[string]bool{
		"context":    f.Changed("kubeconfig") || f.Changed("kube-context"),
		"kubeconfig": f.Changed("context"), "kube-context": f.Changed("context"),
	}
	f.VisitAll(func(flag *pflag.Flag) {
		variable := FlagVariable(flag.Name)
		value := a.Getenv(variable)
		if flag.Changed || overridden[flag.Name] || value == "" || flag.Name == "help" {
			return
		}
		values := []string{value}
		if flag.Name == "server" {
			values = strings.Split(value, ",")
		}
		for _, v := range values {
			if err := f.Set(flag.Name, v); err != nil && firstErr == nil {
				firstErr = render.Usagef("environment variable %s: invalid value %q for --%s", variable, value, flag.Name)
			}
		}
	})
	return firstErr
}

// Group configures cmd as a parent of subcommands. It prints help when run without
// one and rejects unknown ones.
func Group(cmd *cobra.Command) *cobra.Command {
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return cmd.Help()
		}
		return unknownCommand(cmd, args)
	}
	cmd.Annotations = map[string]string{"group": "true"}
	return cmd
}

// NoArgs rejects all positional arguments.
func NoArgs(cmd *cobra.Command, args []string) error {
	if len(args) > 0 && cmd.HasSubCommands() {
		return unknownCommand(cmd, args)
	}
	if len(args) > 0 {
		return render.Usagef("%s accepts no arguments, got %q", cmd.CommandPath(), args[0])
	}
	return nil
}

// OneArg requires exactly one positional argument, which name describes in errors.
func OneArg(name string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return render.Usagef("%s requires %s", cmd.CommandPath(), name).WithHint("usage: %s", cmd.UseLine())
		}
		return OptionalArg(cmd, args)
	}
}

// OptionalArg accepts at most one positional argument.
func OptionalArg(cmd *cobra.Command, args []string) error {
	if len(args) > 1 {
		return render.Usagef("%s accepts one argument, got extra argument %q", cmd.CommandPath(), args[1]).
			WithHint("usage: %s", cmd.UseLine())
	}
	return nil
}
