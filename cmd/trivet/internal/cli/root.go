package cli

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
)

const usageCode = codes.InvalidArgument

// A Factory creates a top-level command. Commands with the same name are merged,
// so several packages can add subcommands to one noun.
type Factory func(*App) *cobra.Command

// NewRoot builds the command tree.
func NewRoot(a *App, commands []Factory) *cobra.Command {
	root := Group(&cobra.Command{
		Use:   "trivet",
		Short: "Intercept, observe and debug a fleet through a manager that does not tip",
		Long: `trivet lets developers intercept running workloads through a manager of three
servers: sessions and intercepts survive the loss of any of them.

Exit codes: 0 ok, 1 failure, 2 usage, 3 not found, 4 denied, 5 conflict,
6 unavailable, 7 timeout, 130 interrupted.`,
	})
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	root.SetFlagErrorFunc(flagError)
	a.addGlobalFlags(root.PersistentFlags())
	CompleteFlag(root, "context", a.CompleteContexts)
	CompleteFlag(root, "output", CompleteValues("table", "wide", "json", "yaml", "jsonl"))
	CompleteFlag(root, "consistency", CompleteValues("stale", "default", "linearizable"))
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		if err := a.applyEnvironment(cmd.Root().PersistentFlags()); err != nil {
			return err
		}
		return a.prepare()
	}
	for _, newCommand := range commands {
		join(root, newCommand(a))
	}
	markUsage(root)
	return root
}

// markUsage makes the errors about arguments, of all commands, errors about
// usage.
func markUsage(cmd *cobra.Command) {
	if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			err := check(cmd, args)
			if err == nil || errs.Code(err) == usageCode {
				return err
			}
			return Usagef("%w", err).WithHint("usage: %s", cmd.UseLine())
		}
	}
	for _, sub := range cmd.Commands() {
		markUsage(sub)
	}
}

// join adds cmd to parent. Where parent has a group of that name already, the
// group gets cmd's subcommands.
func join(parent, cmd *cobra.Command) {
	for _, have := range parent.Commands() {
		if have.Name() == cmd.Name() {
			for _, sub := range cmd.Commands() {
				cmd.RemoveCommand(sub)
				join(have, sub)
			}
			return
		}
	}
	parent.AddCommand(cmd)
}

func (a *App) addGlobalFlags(f *pflag.FlagSet) {
	f.StringVar(&a.Flags.Context, "context", "", "`name` of the context to work in")
	f.StringArrayVar(&a.Flags.Servers, "server", nil,
		"`address` of a server to use instead of those of the context (repeatable)")
	f.StringVarP(&a.Flags.Namespace, "namespace", "n", "", "`namespace` to work in")
	f.StringVarP(&a.Flags.output, "output", "o", "table", "`format` of the output: table, wide, json, yaml or jsonl")
	f.DurationVar(&a.Flags.Timeout, "timeout", 0, "give up after this `time` (default 15s; intercept create 30s until active)")
	f.StringVar(&a.Flags.consistency, "consistency", "", "how fresh reads have to be: stale, default or linearizable")
	f.SortFlags = false
}

// applyEnvironment sets the global flags that are not on the command line from
// TRIVET_<NAME>.
func (a *App) applyEnvironment(f *pflag.FlagSet) error {
	var problem error
	f.VisitAll(func(flag *pflag.Flag) {
		variable := "TRIVET_" + strings.ToUpper(strings.ReplaceAll(flag.Name, "-", "_"))
		value := a.Getenv(variable)
		if flag.Changed || value == "" || flag.Name == "help" {
			return
		}
		values := []string{value}
		if flag.Name == "server" {
			values = strings.Split(value, ",")
		}
		for _, v := range values {
			if err := f.Set(flag.Name, v); err != nil && problem == nil {
				problem = Usagef("environment variable %s: %q is not a value for --%s", variable, value, flag.Name)
			}
		}
	})
	return problem
}

// Group makes cmd a command that only has subcommands: called without one it
// prints its help, with an unknown one it suggests.
func Group(cmd *cobra.Command) *cobra.Command {
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return cmd.Help()
		}
		return unknownCommand(cmd, args[0])
	}
	cmd.Annotations = map[string]string{"group": "true"}
	return cmd
}

func unknownCommand(cmd *cobra.Command, name string) error {
	var names []string
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			names = append(names, sub.Name())
		}
	}
	text := fmt.Sprintf("unknown command %q for %q", name, cmd.CommandPath())
	if near := config.Closest(name, names); near != "" {
		text += fmt.Sprintf("; did you mean %q?", near)
	}
	return Usagef("%s", text).WithHint("%q lists the commands", cmd.CommandPath()+" --help")
}

// flagError turns pflag's errors into ours.
func flagError(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) {
		return Usagef("%w", err).WithHint("see %q", cmd.CommandPath()+" --help")
	}
	// An unknown command is met after its flags, and is the real mistake.
	if args := cmd.Flags().Args(); cmd.Annotations["group"] != "" && len(args) > 0 {
		return unknownCommand(cmd, args[0])
	}
	if unknown.GetSpecifiedShortnames() != "" {
		return Usagef("unknown flag -%s", unknown.GetSpecifiedName()).
			WithHint("see %q", cmd.CommandPath()+" --help")
	}
	var names []string
	for _, set := range []*pflag.FlagSet{cmd.Flags(), cmd.InheritedFlags()} {
		set.VisitAll(func(f *pflag.Flag) { names = append(names, f.Name) })
	}
	text := "unknown flag --" + unknown.GetSpecifiedName()
	if near := config.Closest(unknown.GetSpecifiedName(), names); near != "" {
		text += "; did you mean --" + near + "?"
	}
	return Usagef("%s", text).WithHint("see %q", cmd.CommandPath()+" --help")
}

// NoArgs refuses arguments.
func NoArgs(cmd *cobra.Command, args []string) error {
	if len(args) > 0 {
		return Usagef("%s takes no arguments, got %q", cmd.CommandPath(), args[0])
	}
	return nil
}

// OneArg demands exactly one argument, which name describes.
func OneArg(name string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) == 0:
			return Usagef("%s needs %s", cmd.CommandPath(), name).WithHint("usage: %s", cmd.UseLine())
		case len(args) > 1:
			return Usagef("%s takes one argument, got %q too", cmd.CommandPath(), args[1]).
				WithHint("usage: %s", cmd.UseLine())
		}
		return nil
	}
}
