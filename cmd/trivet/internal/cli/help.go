package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// A section is a heading in help and the commands or flags below it.
type section struct{ title, names string }

func (s section) contains(name string) bool { return slices.Contains(strings.Fields(s.names), name) }

// commandSections groups the top-level commands. Unlisted commands appear under "Additional Commands".
var commandSections = []section{
	{"Developer Commands:", "connect exec intercept port-forward project requests run stop ui workload"},
	{"Observability and Debugging Commands:", "debug doctor module profile status top"},
	{"Setup Commands:", "context demo dev login"},
	{"Access Control Commands:", "ca identity policy token"},
	{"Cluster Management Commands:", "config node operator server"},
}

// maxUngroupedFlags is the length of the longest list of flags that needs no sections.
const maxUngroupedFlags = 12

// flagSections groups the flags of every command that has many, which works because a
// name has one meaning. Unlisted flags come first.
var flagSections = []section{
	{"Request Flags:", "header route method key wiretap log-rate no-capture"},
	{"Intercept Flags:", "intercept-name address hold existing replace probe-user-agent"},
	{"Environment and Volume Flags:", "container env env-file env-format env-include env-exclude allow-env mount volume skip-volume"},
	{"Network Flags:", "network also-proxy never-proxy route attach"},
	{"Project Flags:", "project no-project"},
	{"Rollout Flags:", "on waves bake max-failed max-unavailable skip-preflight wait"},
	{"Build Flags:", "define include source-only"},
	{"Manifest Flags:", "manifest program target map struct interval param map-size privileged"},
	{"Output Flags:", "columns raw by every top html pprof folded"},
}

// usageTemplate is cobra's, with sections of flags and one usage line for a group.
var usageTemplate = strings.NewReplacer(
	"Flags:\n{{.LocalFlags.FlagUsages | trimTrailingWhitespaces}}", "{{groupFlags .LocalFlags}}",
	".InheritedFlags.FlagUsages", "formatFlags .InheritedFlags",
	"{{if .Runnable}}", "{{if and .Runnable (not .Annotations.group)}}",
).Replace(new(cobra.Command).UsageTemplate())

// helpTemplate puts the root's description last, so that its help starts with the commands.
const helpTemplate = `{{if .HasParent}}{{or .Long .Short | trimTrailingWhitespaces}}

{{.UsageString}}{{else}}{{.Short}}.

{{.UsageString}}
{{.Long}}
{{end}}`

func init() {
	cobra.AddTemplateFunc("groupFlags", groupFlags)
	cobra.AddTemplateFunc("formatFlags", formatFlags)
}

// groupFlags formats flags under their headings.
func groupFlags(flags *pflag.FlagSet) string {
	if strings.Count(flags.FlagUsages(), "\n") <= maxUngroupedFlags {
		return "Flags:\n" + formatFlags(flags)
	}
	var blocks []string
	for i, s := range append([]section{{title: "Flags:"}}, flagSections...) {
		var members pflag.FlagSet
		flags.VisitAll(func(f *pflag.Flag) {
			// The index is -1 for a flag without a section.
			if slices.IndexFunc(flagSections, func(s section) bool { return s.contains(f.Name) }) == i-1 {
				members.AddFlag(f)
			}
		})
		if members.HasAvailableFlags() {
			blocks = append(blocks, s.title+"\n"+formatFlags(&members))
		}
	}
	return strings.Join(blocks, "\n\n")
}

// formatFlags blanks out the suffix that pflag prints after a Boolean flag, keeping the
// columns aligned, and omits empty defaults.
func formatFlags(flags *pflag.FlagSet) string {
	const suffix = "[=true|false]"
	tidy := strings.NewReplacer(suffix, strings.Repeat(" ", len(suffix)), " (default [])", "")
	return strings.TrimRight(tidy.Replace(flags.FlagUsages()), "\n")
}

// configureHelp adds the help and completion commands and groups all other commands.
func configureHelp(root *cobra.Command) {
	root.PersistentFlags().BoolP("help", "h", false, "Show help for the command")
	root.SetUsageTemplate(usageTemplate)
	root.SetHelpTemplate(helpTemplate)
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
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
		return unknownCommand(cmd, rest[0])
	}
	return err
}
