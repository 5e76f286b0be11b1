package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// SaveProfileUsage describes the flag --save of the commands that record stacks.
const SaveProfileUsage = "Save the profile as this `file` (repeatable): " +
	".html for a flame graph, .pb.gz or .pprof for pprof, .folded or .txt for folded stacks; - prints folded stacks"

// A section is a heading in help and the commands or flags below it.
type section struct{ title, names string }

func (s section) contains(name string) bool { return slices.Contains(strings.Fields(s.names), name) }

// commandSections groups the top-level commands. Unlisted commands come last.
var commandSections = []section{
	{"Find:", "top profile sql list ui"},
	{"Reproduce:", "catch replay"},
	{"Develop:", "run exec stop intercept connect"},
	{"Nodes:", "module debug"},
	{"Cluster:", "status doctor login context admin server node"},
	{"Try:", "demo dev"},
}

// maxUngroupedFlags is the length of the longest list of flags that needs no sections.
const maxUngroupedFlags = 12

// flagSections groups the flags of every command that has many, which works because a
// name has one meaning. Unlisted flags come first.
var flagSections = []section{
	{"Intercept Flags:", "route method key wiretap replace reconnect no-capture mask"},
	{"Environment and Volume Flags:", "container env env-file mount volume"},
	{"Network Flags:", "network also-proxy never-proxy via"},
	{"Comparison Flags:", "diff baseline ignore reads"},
	{"Rollout Flags:", "on waves bake max-failed skip-preflight wait"},
	{"Build Flags:", "define include source-only"},
	{"Manifest Flags:", "manifest program target map interval param map-size privileged"},
}

// helpTemplate puts the examples and the commands or common flags before the description.
const helpTemplate = `{{.Short}}.
{{if .HasExample}}
Examples:
{{.Example}}
{{end}}
Usage:
{{- if not .Annotations.group}}
  {{.UseLine}}
{{- end}}
{{- if .HasAvailableSubCommands}}
  {{.CommandPath}} COMMAND
{{- end}}
{{range listSections .}}
{{.}}
{{end}}`

func init() {
	cobra.AddTemplateFunc("listSections", listSections)
}

// listSections returns the blocks of text that follow the usage line in the help of cmd.
func listSections(cmd *cobra.Command) []string {
	lastTitle := "Commands:"
	if !cmd.HasParent() {
		lastTitle = "Other:"
	}
	var blocks []string
	for _, s := range append(slices.Clone(commandSections), section{title: lastTitle}) {
		blocks = append(blocks, formatCommands(cmd, s))
	}
	own, global := cmd.LocalFlags(), cmd.Root().PersistentFlags()
	common := section{"Flags:", cmd.Annotations["common"]}
	blocks = append(blocks, formatFlags(common.title, own, common.contains), strings.TrimSpace(cmd.Long))

	isLeft := func(name string) bool { return !common.contains(name) && own.Lookup(name) != global.Lookup(name) }
	title, sections := "Flags:", flagSections
	if common.names != "" {
		title = "More Flags:"
	}
	if strings.Count(formatFlags(title, own, isLeft), "\n") <= maxUngroupedFlags {
		sections = nil
	}
	blocks = append(blocks, formatFlags(title, own, func(name string) bool {
		return isLeft(name) && !slices.ContainsFunc(sections, func(s section) bool { return s.contains(name) })
	}))
	for _, s := range sections {
		blocks = append(blocks, formatFlags(s.title, own, func(name string) bool { return isLeft(name) && s.contains(name) }))
	}

	// The flags of a group, such as --node of "trivet debug", are not global.
	inherited := cmd.InheritedFlags()
	isShared := func(name string) bool { return inherited.Lookup(name) != global.Lookup(name) }
	blocks = append(blocks, formatFlags("Shared Flags:", inherited, isShared))
	if cmd.HasParent() {
		blocks = append(blocks, `"trivet --help" lists the global flags, such as -n NAMESPACE, -o json and --context.`)
	} else {
		blocks = append(blocks, formatFlags("Global Flags:", global, func(string) bool { return true }))
	}
	return slices.DeleteFunc(blocks, func(b string) bool { return b == "" })
}

// formatCommands lists the subcommands of parent that belong to s, in the order of s. A section
// without names has those that belong to no other. It returns "" if there are none.
func formatCommands(parent *cobra.Command, s section) string {
	members := filterCommands(parent.Commands(), func(c *cobra.Command) bool {
		return c.GroupID == s.title || (c.GroupID == "" && s.names == "")
	})
	if len(members) == 0 {
		return ""
	}
	order := strings.Fields(s.names)
	slices.SortStableFunc(members, func(a, b *cobra.Command) int { return slices.Index(order, a.Name()) - slices.Index(order, b.Name()) })
	text := s.title
	for _, c := range members {
		text += fmt.Sprintf("\n  %-*s %s", c.NamePadding(), c.Name(), c.Short)
	}
	return text
}

// formatFlags lists the flags for which keep returns true. It returns "" if there are none.
func formatFlags(title string, flags *pflag.FlagSet, keep func(name string) bool) string {
	var members pflag.FlagSet
	flags.VisitAll(func(f *pflag.Flag) {
		if keep(f.Name) {
			members.AddFlag(f)
		}
	})
	if !members.HasAvailableFlags() {
		return ""
	}
	// pflag prints this after a Boolean flag. Spaces in its place keep the columns aligned.
	const suffix = "[=true|false]"
	tidy := strings.NewReplacer(suffix, strings.Repeat(" ", len(suffix)), " (default [])", "", " (default 0s)", "")
	return title + "\n" + strings.TrimRight(tidy.Replace(members.FlagUsages()), "\n")
}

// configureHelp adds the help and completion commands and groups all other commands.
func configureHelp(root *cobra.Command) {
	root.PersistentFlags().BoolP("help", "h", false, "Show help for the command")
	root.SetHelpTemplate(helpTemplate)
	root.InitDefaultHelpCmd()
	root.AddCommand(newCompletionCommand())
	for _, section := range commandSections {
		root.AddGroup(&cobra.Group{ID: section.title, Title: section.title})
		for _, cmd := range root.Commands() {
			if section.contains(cmd.Name()) {
				cmd.GroupID = section.title
			}
		}
	}
	if help, _, err := root.Find([]string{"help"}); err == nil {
		help.Args = validateHelpTopic
	}
}

// validateHelpTopic rejects "trivet help" for a command that does not exist.
func validateHelpTopic(help *cobra.Command, args []string) error {
	cmd, rest, err := help.Root().Find(args)
	if err == nil && len(rest) > 0 && cmd.HasSubCommands() {
		return unknownCommand(cmd, rest)
	}
	return err
}
