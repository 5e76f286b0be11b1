package cli

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/internal/config"
	"trivet/internal/output/render"
)

// foreignFlags lists the flags of kubectl, curl, Docker and Telepresence that a flag here stands for.
var foreignFlags = map[string]string{
	"for":         "--duration --seconds --ttl --time -d",
	"since":       "--duration --last --window --since-time",
	"count":       "--limit --max --once --follow -f -c -N",
	"detach":      "--background --daemon -d",
	"force":       "--yes -y -f",
	"header":      "--http-header --filter --match",
	"route":       "--path --http-path --url --endpoint",
	"method":      "--request --http-method",
	"slower-than": "--latency --slow --min-duration --min-latency",
	"status":      "--code --errors --failed --error",
	"wiretap":     "--mirror --copy --tap --shadow",
	"to":          "--port --url --target --host --address -p",
	"save":        "--file --out --flamegraph --html --pprof --format",
	"output":      "--json --yaml --wide --format --file --out",
	"mount":       "--files",
	"no-open":     "--no-browser",
}

// kubectlAdvice answers flags that have no counterpart here.
var kubectlAdvice = map[string]string{
	"-i -t --stdin --tty":               "leave out -i and -t: a command that trivet starts always has your terminal",
	"-v --verbose --debug --details":    "leave it out; -o wide and -o json print more",
	"--last --latest":                   `leave it out: "trivet replay" sends the last request unless you name one`,
	"-w --watch -f --follow --interval": "leave it out: in a terminal, top refreshes by itself; repeat other commands with watch(1)",
	"--sort-by --sort --field-selector --status --errors --route --path --method --filter --limit": `use SQL to select or sort ` +
		`requests, as in: trivet sql "SELECT * FROM requests WHERE outcome = 'error' ORDER BY latency DESC NULLS LAST LIMIT 10"`,
	"-A --all-namespaces":                    "this command works in one namespace, which -n selects",
	"-l --selector --pod --deployment --app": "name the workload as the first argument, as in api or pod/db-0; labels are not supported",
}

// otherTools answers commands that a user may expect, but that are another tool's job.
var otherTools = map[string]string{
	"logs log":                  `for a pod's log, use "kubectl logs"; "trivet debug logs" prints trivet's own log on a node`,
	"describe":                  `"trivet list WORKLOAD -o yaml" has what trivet knows, and "kubectl describe" the rest`,
	"cp mount":                  `to copy a pod's volumes, use "trivet run WORKLOAD --mount DIR"`,
	"curl":                      `to call a Service as a pod would, use "trivet run WORKLOAD -- curl URL"`,
	"install uninstall upgrade": "use Helm for that; docs/guides/install.md has the commands",
	"apply edit scale rollout restart events attach": "trivet does not manage workloads; use kubectl for that",
}

// lookUp returns the value whose key has word among its words, or "".
func lookUp(table map[string]string, word string) string {
	for words, value := range table {
		if slices.Contains(strings.Fields(words), word) {
			return value
		}
	}
	return ""
}

// unknownCommand returns the error for args, which do not start with a subcommand of parent.
func unknownCommand(parent *cobra.Command, args []string) error {
	err := render.Usagef("unknown command %q for %q", args[0], parent.CommandPath())
	if advice := lookUp(otherTools, args[0]); advice != "" && !parent.HasParent() {
		return err.WithHint("%s", advice)
	}
	// "policy list" means "admin policy list", and kubectl's "get nodes" means "admin node list".
	commands := findBelow(similarCommands(parent, args[0]), args[1:])
	if len(args) > 1 {
		if byNoun := findByNoun(parent.Root(), args[0], args[1]); byNoun != nil {
			commands = []*cobra.Command{byNoun}
		}
	}
	suggestions := render.Map(commands, func(c *cobra.Command) string { return fmt.Sprintf("%q (%s)", c.CommandPath(), c.Short) })
	if len(suggestions) == 0 {
		return err.WithHint("run %q to list the commands", parent.CommandPath()+" --help")
	}
	return err.WithHint("did you mean %s?", strings.Join(suggestions, " or "))
}

// findBelow replaces each command by its subcommand that args name, if there is one.
func findBelow(commands []*cobra.Command, args []string) []*cobra.Command {
	return render.Map(commands, func(c *cobra.Command) *cobra.Command {
		sub, _, _ := c.Find(args) // which returns c if it finds no other
		return sub
	})
}

// findByNoun returns the command that does what kubectl's "VERB NOUN" would, or nil.
func findByNoun(root *cobra.Command, verb, noun string) *cobra.Command {
	if verb == "get" {
		verb = "list"
	}
	singular := strings.TrimSuffix(strings.Replace(noun, "ies", "y", 1), "s")
	for level := root.Commands(); len(level) > 0; level = children(level) {
		groups := filterCommands(level, func(c *cobra.Command) bool { return c.Name() == singular })
		if found := filterCommands(children(groups), func(c *cobra.Command) bool { return c.Name() == verb }); len(found) > 0 {
			return found[0]
		}
	}
	return nil
}

// similarCommands returns the commands that a user may mean by the unknown subcommand word of parent.
func similarCommands(parent *cobra.Command, word string) []*cobra.Command {
	verb, _, _ := strings.Cut(word, "-") // as in kubectl's "use-context"
	isNamed := func(c *cobra.Command) bool {
		return c.Name() == word || c.Name() == verb || c.Name()+"s" == word || slices.Contains(c.SuggestFor, word)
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
	// In kubectl, and so for top and list, -w means to watch.
	namesWorkload := flag == "--workload" || (flag == "-w" && cmd.Flags().Lookup("all-namespaces") == nil)
	if namesWorkload && strings.Contains(cmd.Use, "WORKLOAD") {
		return fmt.Sprintf("the workload is the first argument, as in %q", cmd.CommandPath()+" api")
	}
	var names, own []string
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) { own = append(own, f.Name) })
	cmd.Flags().VisitAll(func(f *pflag.Flag) { names = append(names, f.Name) })
	suggest := func(name string) string {
		_, usage := pflag.UnquoteUsage(cmd.Flags().Lookup(name))
		return fmt.Sprintf("did you mean --%s (%s)?", name, usage)
	}
	// The command's own flags are likelier than the global ones.
	candidates := slices.Concat(own, names)
	if name := findCounterpart(candidates, flag); name != "" {
		return suggest(name)
	}
	if advice := lookUp(kubectlAdvice, flag); advice != "" {
		return advice
	}
	if closest := config.Closest(flag, names); closest != "" && strings.HasPrefix(flag, "--") {
		return suggest(closest)
	}
	// One word of the flag may be enough, as "path" is in --path-prefix.
	for word := range strings.SplitSeq(flag, "-") {
		if name := findCounterpart(candidates, "--"+word); name != "" {
			return suggest(name)
		}
	}
	hint := fmt.Sprintf("%s has only the global flags", cmd.CommandPath())
	if len(own) > 0 {
		hint = fmt.Sprintf("%s has only --%s, and the global flags", cmd.CommandPath(), strings.Join(own, ", --"))
	}
	if others := commandsWithFlag(cmd.Root(), flag); len(others) > 0 {
		hint += fmt.Sprintf("; %s belongs to %s", flag, strings.Join(others, " and "))
	}
	return hint
}

// findCounterpart returns the first of the flag names that is flag or stands for it, or "".
func findCounterpart(names []string, flag string) string {
	for _, name := range names {
		if flag == "--"+name || slices.Contains(strings.Fields(foreignFlags[name]), flag) {
			return name
		}
	}
	return ""
}

// commandsWithFlag returns the quoted top-level commands that have flag.
func commandsWithFlag(root *cobra.Command, flag string) []string {
	found := filterCommands(root.Commands(), func(c *cobra.Command) bool { return c.Flags().Lookup(strings.TrimPrefix(flag, "--")) != nil })
	return render.Map(found, func(c *cobra.Command) string { return strconv.Quote(c.CommandPath()) })
}
