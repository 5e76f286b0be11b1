package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cmdtree"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "docgen:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	switch {
	case len(args) == 2 && args[0] == "reference":
		return writeReferences(args[1])
	case len(args) == 4 && args[0] == "man":
		return writeFiles(args[1], manPages(args[2], args[3]))
	case len(args) == 2 && args[0] == "completions":
		return writeFiles(args[1], map[string]renderer{
			"trivet.bash": completion("bash"), "_trivet": completion("zsh"),
			"trivet.fish": completion("fish"), "trivet.ps1": completion("powershell"),
		})
	}
	return errors.New("usage: docgen reference DIR | man DIR VERSION DATE | completions DIR")
}

// A renderer produces the content of one file.
type renderer func(*page) error

func writeFiles(dir string, files map[string]renderer) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for name, render := range files {
		var p page
		if err := render(&p); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		if err := os.WriteFile(filepath.Join(dir, name), p.Bytes(), 0o644); err != nil {
			return err
		}
	}
	return nil
}

func completion(shell string) renderer {
	return func(p *page) error { return runTrivet(p, "completion", shell) }
}

// newRoot returns the command tree with an empty environment.
func newRoot(out io.Writer) *cobra.Command {
	return cli.NewRoot(cli.NewApp(os.Stdin, out, os.Stderr, func(string) (string, bool) { return "", false }), cmdtree.Commands)
}

func runTrivet(out io.Writer, args ...string) error {
	root := newRoot(out)
	root.SetArgs(args)
	return root.Execute()
}
