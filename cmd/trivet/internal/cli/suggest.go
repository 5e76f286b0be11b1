package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/internal/config"
	"trivet/internal/render"
)

// foreignFlags maps the flags of kubectl, curl and Telepresence to those that do the same here.
var foreignFlags = map[string][]string{
	"duration":    {"for", "since"},
	"seconds":     {"for"},
	"http-header": {"header"},
	"path":        {"route"},
	"request":     {"method"},
	"limit":       {"count", "tail"},
	"json":        {"output"},
	"format":      {"output"},
	"file":        {"save"},
	"out":         {"save", "output"},
	"background":  {"detach"},
	"yes":         {"force"},
}

// unknownCommand returns the error for args, which do not start with a subcommand of parent.
func unknownCommand(parent *cobra.Command, args []string) error {
	err := render.Usagef("unknown command %q for %q", args[0], parent.CommandPath())
	var suggestions []string
	for _, cmd := range similarCommands(parent, args[0]) {
		// "policy list" means "admin policy list".
		if sub, _, err := cmd.Find(args[1:]); err == nil {
			cmd = sub
		}
		suggestions = append(suggestions, fmt.Sprintf("%q (%s)", cmd.CommandPath(), cmd.Short))
	}
	if len(suggestions) == 0 {
		return err.WithHint("run %q to list the commands", parent.CommandPath()+" --help")
	}
	return err.WithHint("did you mean %s?", strings.Join(suggestions, " or "))
}

// similarCommands returns the commands that a user may mean by the unknown subcommand word of parent.
func similarCommands(parent *cobra.Command, word string) []*cobra.Command {
	isNamed := func(c *cobra.Command) bool {
		return c.Name() == word || c.Name()+"s" == word || slices.Contains(c.SuggestFor, word)
	}
	// The nearest commands come first: those of parent, then each level of the whole tree.
	if found := filterCommands(parent.Commands(), isNamed); len(found) > 0 {
		return found
	}
	for level := parent.Root().Commands(); len(level) > 0; level = children(level) {
		if found := filterCommands(level, isNamed); len(found) > 0 {
			return found
		}
	}
	names := render.Map(filterCommands(parent.Commands(), (*cobra.Command).IsAvailableCommand), (*cobra.Command).Name)
	closest := config.Closest(word, names)
	return filterCommands(parent.Commands(), func(c *cobra.Command) bool { return c.Name() == closest })
}

// filterCommands returns the visible commands for which keep returns true.
func filterCommands(commands []*cobra.Command, keep func(*cobra.Command) bool) []*cobra.Command {
	return slices.DeleteFunc(slices.Clone(commands), func(c *cobra.Command) bool { return !c.IsAvailableCommand() || !keep(c) })
}

func children(commands []*cobra.Command) (all []*cobra.Command) {
	for _, c := range commands {
		all = append(all, c.Commands()...)
	}
	return all
}

// flagError converts a flag parsing error to a usage error with a suggestion.
func flagError(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) {
		return render.Usagef("%w", err).WithHint("see %q", cmd.CommandPath()+" --help")
	}
	// A misspelled command makes its flags unknown too. Report the command.
	if args := cmd.Flags().Args(); cmd.HasAvailableSubCommands() && len(args) > 0 {
		return unknownCommand(cmd, args)
	}
	flag := "--" + unknown.GetSpecifiedName()
	if unknown.GetSpecifiedShortnames() != "" {
		flag = flag[1:]
	}
	return render.Usagef("unknown flag %s", flag).WithHint("%s", flagHint(cmd, flag))
}

// flagHint says what to use in place of a flag, such as "-l" or "--duration", that cmd lacks.
func flagHint(cmd *cobra.Command, flag string) string {
	selectsWorkload := slices.Contains([]string{"-w", "--workload", "-l", "--selector", "--pod", "--deployment"}, flag)
	if selectsWorkload && strings.Contains(cmd.Use, "WORKLOAD") {
		return fmt.Sprintf("the workload is the first argument, as in %q or %q", cmd.CommandPath()+" api", cmd.CommandPath()+" pod/db-0")
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { names = append(names, f.Name) })
	if name, isLong := strings.CutPrefix(flag, "--"); isLong {
		for _, candidate := range append(slices.Clone(foreignFlags[name]), config.Closest(name, names)) {
			if f := cmd.Flags().Lookup(candidate); f != nil {
				_, usage := pflag.UnquoteUsage(f)
				return fmt.Sprintf("did you mean --%s (%s)?", f.Name, usage)
			}
		}
	}
	var own []string
	cmd.LocalNonPersistentFlags().VisitAll(func(f *pflag.Flag) { own = append(own, "--"+f.Name) })
	if len(own) == 0 || len(own) > maxUngroupedFlags {
		return fmt.Sprintf("see %q", cmd.CommandPath()+" --help")
	}
	return fmt.Sprintf("%q explains the flags, which are %s", cmd.CommandPath()+" --help", strings.Join(own, ", "))
}
