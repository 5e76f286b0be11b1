package main

import (
	"cmp"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
)

// sharedFlags gives the one meaning of each flag whose help differs between commands.
// A flag that means something else needs another name.
var sharedFlags = map[string]string{
	"all":            "everything that the command could select",
	"all-namespaces": "every namespace, and not only some",
	"count":          "how many items to print before the command ends",
	"dir":            "the directory in which the command keeps its files",
	"docker":         "the user's programs are Docker containers",
	"file":           "the file to write",
	"for":            "how long the command's effect lasts",
	"force":          "override the command's safety check",
	"header":         "a header of the requests in question",
	"method":         "the method of the requests in question",
	"route":          "the path of the requests in question",
	"key":            "the key that the requests in question carry",
	"key-file":       "a file with one half of a signing key",
	"workload":       "the workload to which the command is narrowed",
	"name":           "the name of an identity",
	"namespaces":     "the namespaces that a rule or a deployment covers",
	"node":           "the node to act on",
	"port":           "a port of this machine, or the workload's port that leads to it",
	"since":          "the start of the period to read",
	"to":             "the server that receives something",
	"token":          "an enrollment token",
	"ttl":            "the lifetime of the issued credential",
	"save":           "the file that receives the result",
}

// visitCommands calls fn for cmd and the commands below it that help lists.
func visitCommands(cmd *cobra.Command, fn func(*cobra.Command)) {
	fn(cmd)
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			visitCommands(sub, fn)
		}
	}
}

// flagSyntax returns a form such as "-p LOCAL", without the optional part of the value.
func flagSyntax(f *pflag.Flag) string {
	value, _ := pflag.UnquoteUsage(f)
	value, _, _ = strings.Cut(value, "[")
	value = strings.Replace(value, "patterns", "names", 1) // a list of names is also one of patterns
	return "-" + cmp.Or(f.Shorthand, "-"+f.Name) + " " + value
}

func TestFlagNamesHaveOneMeaning(t *testing.T) {
	t.Parallel()
	root := cli.NewRoot(new(clitest.Fixture).NewApp(nil, nil), commands)
	byName, byLetter := map[string]*pflag.Flag{}, map[string]string{}
	differs := map[string]bool{}
	visitCommands(root, func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			first := cmp.Or(byName[f.Name], f)
			byName[f.Name] = first
			if flagSyntax(f) != flagSyntax(first) {
				t.Errorf("%s: --%s is %q, but %q elsewhere", cmd.CommandPath(), f.Name, flagSyntax(f), flagSyntax(first))
			}
			if f.Usage != first.Usage {
				differs[f.Name] = true
				if sharedFlags[f.Name] == "" {
					t.Errorf("%s: --%s means %q, but %q elsewhere; rename it, or add it to sharedFlags", cmd.CommandPath(), f.Name, f.Usage, first.Usage)
				}
			}
			if other := byLetter[f.Shorthand]; f.Shorthand != "" && other != "" && other != f.Name {
				t.Errorf("%s: -%s is --%s, but --%s elsewhere", cmd.CommandPath(), f.Shorthand, f.Name, other)
			}
			byLetter[f.Shorthand] = f.Name
		})
	})
	for name := range sharedFlags {
		if !differs[name] {
			t.Errorf("sharedFlags lists --%s, which has the same help everywhere", name)
		}
	}
}

func TestHelpGroupsEveryFlag(t *testing.T) {
	t.Parallel()
	const maxSection = 12
	fx := clitest.New(t, 0, commands...)
	visitCommands(cli.NewRoot(fx.NewApp(nil, nil), commands), func(cmd *cobra.Command) {
		help, _, _ := fx.Run(append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		_, flags, _ := strings.Cut(help, "Flags:")
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			line := regexp.MustCompile(`(?m)^ +(-., )?--` + f.Name + ` `)
			if n := len(line.FindAllString(flags, -1)); n != 1 && !f.Hidden {
				t.Errorf("%s lists --%s %d times", cmd.CommandPath(), f.Name, n)
			}
		})
		for section := range strings.SplitSeq(flags, "\n\n") {
			if strings.Count(section, "\n  ") > maxSection {
				t.Errorf("%s lists over %d flags under one heading; extend flagSections:%s", cmd.CommandPath(), maxSection, section)
			}
		}
	})
}
