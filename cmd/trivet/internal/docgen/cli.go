package main

import (
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

func renderCLI(p *page) error {
	root := newRoot(io.Discard)
	p.title("CLI reference", "the commands' help")
	p.block(fence(root.Example))
	p.prose(root.Long)
	for _, group := range append(root.Groups(), &cobra.Group{Title: "Other"}) {
		members := slices.DeleteFunc(subcommands(root), func(c *cobra.Command) bool { return c.GroupID != group.ID })
		p.table(commandRows(members), strings.TrimSuffix(group.Title, ":"), "Description")
	}
	p.block("## Global flags")
	p.flagTable(root)
	for _, cmd := range descendants(root) {
		level := "### "
		if cmd.Parent() == root {
			level = "## "
		}
		p.block(level + cmd.CommandPath())
		p.command(cmd)
	}
	return nil
}

func (p *page) command(cmd *cobra.Command) {
	p.block(fence(synopsis(cmd)))
	p.prose(description(cmd))
	p.table(commandRows(subcommands(cmd)), "Command", "Description")
	p.flagTable(cmd)
	if cmd.Example != "" {
		p.block("Examples:")
		p.block(fence(cmd.Example))
	}
}

func (p *page) flagTable(cmd *cobra.Command) {
	var rows [][]string
	for _, f := range ownFlags(cmd) {
		rows = append(rows, []string{code(flagSyntax(f)), escape(flagUsage(f))})
	}
	p.table(rows, "Flag", "Description")
}

func commandRows(commands []*cobra.Command) (rows [][]string) {
	for _, cmd := range commands {
		rows = append(rows, []string{link(cmd.Name(), cmd.CommandPath()), escape(cmd.Short)})
	}
	return rows
}

func subcommands(cmd *cobra.Command) []*cobra.Command {
	return slices.DeleteFunc(slices.Clone(cmd.Commands()), func(c *cobra.Command) bool { return !c.IsAvailableCommand() })
}

// descendants returns the visible commands below cmd, parents first.
func descendants(cmd *cobra.Command) (all []*cobra.Command) {
	for _, sub := range subcommands(cmd) {
		all = append(append(all, sub), descendants(sub)...)
	}
	return all
}

func synopsis(cmd *cobra.Command) string {
	if cmd.Annotations["group"] != "" {
		return cmd.CommandPath() + " COMMAND"
	}
	return strings.TrimSuffix(cmd.UseLine(), " [flags]")
}

func description(cmd *cobra.Command) string {
	text := strings.TrimSpace(cmd.Short + ".\n\n" + cmd.Long)
	if len(cmd.Aliases) > 0 {
		text += "\n\nAliases: " + strings.Join(cmd.Aliases, ", ") + "."
	}
	return text
}

// ownFlags returns the visible flags of cmd. Only the root has the global ones.
func ownFlags(cmd *cobra.Command) (flags []*pflag.Flag) {
	for _, set := range []*pflag.FlagSet{cmd.LocalFlags(), cmd.InheritedFlags()} {
		set.VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && (!cmd.HasParent() || cmd.Root().PersistentFlags().Lookup(f.Name) != f) {
				flags = append(flags, f)
			}
		})
	}
	return flags
}

// flagSyntax returns a form such as "-n, --namespace namespace".
func flagSyntax(f *pflag.Flag) string {
	syntax := "--" + f.Name
	if f.Shorthand != "" {
		syntax = "-" + f.Shorthand + ", " + syntax
	}
	value, _ := pflag.UnquoteUsage(f)
	switch {
	case f.Value.Type() == "bool":
		return syntax
	case f.NoOptDefVal != "":
		return syntax + "[=" + value + "]"
	default:
		return syntax + " " + value
	}
}

func flagUsage(f *pflag.Flag) string {
	_, usage := pflag.UnquoteUsage(f)
	if slices.Contains([]string{"", "0", "0s", "false", "[]"}, f.DefValue) {
		return usage
	}
	return usage + " (default " + f.DefValue + ")"
}
