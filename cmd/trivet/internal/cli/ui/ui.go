package ui

import (
	"fmt"
	"io"
	"net/url"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/console"
	"trivet/internal/render"
)

// NewCommand returns the "ui" command.
func NewCommand(a *cli.App) *cobra.Command {
	var port uint16
	var noOpen bool
	cmd := &cobra.Command{
		Use:   "ui [PAGE]",
		Short: "Open the web console",
		Long: `Serve the web console on 127.0.0.1 until interrupted, and open it in a browser.

The console shows a map of your services, their requests and profiles,
intercepts, modules and the cluster. It uses your credentials and can do only
what your role allows.

The printed link logs in one browser within 10 minutes. After that, its page
has a button that prints a new link.`,
		Example: `  trivet ui
  trivet ui workloads/shop/checkout
  trivet ui --no-open --port 7500   # for ssh -L 7500:127.0.0.1:7500`,
		Args: cobra.MaximumNArgs(1),
		ValidArgsFunction: cli.CompleteValues(
			"map", "workloads", "intercepts", "requests", "modules", "sql", "cluster", "nodes", "doctor", "actors",
		),
		RunE: func(cmd *cobra.Command, args []string) error {
			page, err := parsePage(args)
			if err != nil {
				return err
			}
			return serve(cmd.Context(), a, console.Config{Port: int(port)}, func(s *console.Server) {
				printLink(a, s.NewLink(page))
				a.Printer().Notef("The link works once, within %.0f minutes. Press Ctrl-C to stop the console.", console.LinkLifetime.Minutes())
				if !noOpen {
					// Not awaited: the command may be the browser itself, which outlives the console.
					go openBrowser(a, s, page)
				}
			})
		},
	}
	cmd.Flags().Uint16VarP(&port, "port", "p", 0, "Listen on port `LOCAL` (default: a free one)")
	cmd.Flags().BoolVar(&noOpen, "no-open", false, "Print the link without opening a browser")
	return cmd
}

func parsePage(args []string) (string, error) {
	if len(args) == 0 {
		return "", nil
	}
	u, err := url.Parse(args[0])
	if err != nil || u.Scheme != "" || u.Host != "" {
		return "", render.Usagef("invalid page %q", args[0]).WithHint("give a path, as in: trivet ui nodes/node-1")
	}
	return u.String(), nil
}

func printLink(a *cli.App, link string) {
	err := render.Object(a.Printer(), map[string]string{"url": link}, func(w io.Writer) error {
		_, err := fmt.Fprintf(w, "Console: %s\n", link)
		return err
	})
	a.Printer().Error(err)
}

func openBrowser(a *cli.App, s *console.Server, page string) {
	cmd, err := s.BrowserCommand(page, a.Getenv)
	if err == nil {
		err = cmd.Run()
	}
	if err != nil {
		a.Printer().Notef("Cannot open a browser (%v). Open the link yourself.", err)
	}
}
