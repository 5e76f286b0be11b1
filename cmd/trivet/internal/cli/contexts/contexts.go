// Package contexts implements the "trivet context" command.
package contexts

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"sigs.k8s.io/yaml"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
)

// contextView is the output form of a context. It omits private keys.
type contextView struct {
	Name        string   `json:"name"`
	Current     bool     `json:"current"`
	Servers     []string `json:"servers"`
	Namespace   string   `json:"namespace,omitempty"`
	Credentials string   `json:"credentials,omitempty"`
	// Identity is empty if the credentials cannot be read.
	Identity string `json:"identity,omitempty"`
}

func viewContext(c client.Context, current bool) contextView {
	v := contextView{
		Name: c.Name, Current: current, Servers: append([]string{}, c.Servers...), Namespace: c.Namespace, Credentials: c.Credentials,
	}
	if src, err := cli.Credentials(c); err == nil {
		v.Identity = src.Credentials().ID.String()
	}
	return v
}

// NewCommand returns the "trivet context" command.
func NewCommand(a *cli.App) *cobra.Command {
	context := cli.Group(&cobra.Command{
		Use:   "context",
		Short: "Manage cluster contexts",
		Long: `Manage cluster contexts.

A context names a cluster's servers, your credentials and a default namespace.
Contexts are stored in $TRIVET_CONFIG, or by default in trivet/config.yaml under
$XDG_CONFIG_HOME or ~/.config.`,
	})
	context.AddCommand(newListCmd(a), newUseCmd(a), newShowCmd(a))
	return context
}

func newListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List contexts",
		Args:  cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			f, err := a.ContextFile()
			if err != nil {
				return err
			}
			current, _ := f.Get(a.Flags.Context) // there may be no current context
			items := cli.Map(f.Contexts, func(c client.Context) contextView { return viewContext(c, c.Name == current.Name) })
			return render.List(a.Printer(), items, 0, "contexts", []render.Column[contextView]{
				{Name: "NAME", Value: func(c contextView) string { return c.Name }},
				{Name: "CURRENT", Value: func(c contextView) string { return cli.YesNo(c.Current) }},
				{Name: "NAMESPACE", Value: func(c contextView) string { return c.Namespace }},
				{Name: "SERVERS", Value: func(c contextView) string { return strings.Join(c.Servers, ",") }},
				{Name: "IDENTITY", Wide: true, Value: func(c contextView) string { return c.Identity }},
			})
		},
	}
}

func newUseCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "use NAME",
		Short: "Set the current context",
		Args:  cli.OneArg("a context NAME"),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteContexts),
		RunE: func(_ *cobra.Command, args []string) error {
			f, err := a.ContextFile()
			if err != nil {
				return err
			}
			if err := f.Use(args[0]); err != nil {
				return err
			}
			if err := f.Save(); err != nil {
				return err
			}
			a.Printer().Notef("switched to context %s", args[0])
			return nil
		},
	}
}

func newShowCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show [NAME]",
		Short: "Show a context",
		Long: `Show a context.

Defaults to the current context. Private keys are never printed.`,

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteContexts),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 {
				return cli.OneArg("")(cmd, args)
			}
			f, err := a.ContextFile()
			if err != nil {
				return err
			}
			current, _ := f.Get("") // there may be no current context
			name := a.Flags.Context
			if len(args) == 1 {
				name = args[0]
			}
			c, err := f.Get(name)
			if err != nil {
				return err
			}
			v := viewContext(c, c.Name == current.Name)
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				data, err := yaml.Marshal(v)
				if err != nil {
					return fmt.Errorf("encode output: %w", err)
				}
				_, err = w.Write(data)
				return err
			})
		},
	}
}
