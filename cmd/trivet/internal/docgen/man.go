package main

import (
	"io"
	"strings"

	"github.com/spf13/cobra"
)

// manPages returns a page for each command. Cobra's generator would parse the help as
// Markdown and lose the names of flag values.
func manPages(version, date string) map[string]renderer {
	root, pages := newRoot(io.Discard), map[string]renderer{}
	for _, cmd := range append(descendants(root), root) {
		pages[manName(cmd)+".1"] = func(p *page) error {
			p.printf(".TH %s 1 %s \"trivet %s\" \"trivet Manual\"\n.nh\n.ad l\n", strings.ToUpper(manName(cmd)), date, version)
			p.manSections(cmd)
			return nil
		}
	}
	return pages
}

func (p *page) manSections(cmd *cobra.Command) {
	p.printf(".SH NAME\n%s \\- %s\n", manName(cmd), escapeRoff(cmd.Short))
	p.printf(".SH SYNOPSIS\n.B\n%s\n.SH DESCRIPTION\n", escapeRoff(synopsis(cmd)))
	for _, b := range splitBlocks(description(cmd)) {
		if isIndented(b) {
			p.printf(".IP\n.EX\n%s\n.EE\n", escapeRoff(dedent(b)))
		} else {
			p.printf(".PP\n%s\n", escapeRoff(b))
		}
	}
	if cmd.HasAvailableSubCommands() {
		p.printf(".SH COMMANDS\n")
		for _, sub := range subcommands(cmd) {
			p.printf(".TP\n.BR %s (1)\n%s\n", escapeRoff(manName(sub)), escapeRoff(sub.Short))
		}
	}
	if flags := ownFlags(cmd); len(flags) > 0 {
		p.printf(".SH OPTIONS\n")
		for _, f := range flags {
			p.printf(".TP\n\\fB%s\\fR\n%s\n", escapeRoff(flagSyntax(f)), escapeRoff(flagUsage(f)))
		}
	}
	if cmd.Example != "" {
		p.printf(".SH EXAMPLES\n.EX\n%s\n.EE\n", escapeRoff(dedent(cmd.Example)))
	}
	if cmd.HasParent() {
		p.printf(".SH SEE ALSO\n.BR trivet (1)\nfor the global options and the exit codes.\n")
	}
}

func manName(cmd *cobra.Command) string { return strings.ReplaceAll(cmd.CommandPath(), " ", "-") }

// roffEscapes keeps characters in ASCII, so that commands can be copied from a page.
var roffEscapes = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", `\(ga`, "~", `\(ti`, "^", `\(ha`, "\n.", "\n\\&.")

func escapeRoff(text string) string { return roffEscapes.Replace("\n" + text)[1:] }
