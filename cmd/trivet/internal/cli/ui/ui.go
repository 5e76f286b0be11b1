package ui

import (
	"net/http"
	"net/url"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/output/render"
)

var mainPages = []string{"workloads", "requests", "intercepts", "cluster", "nodes", "sql", "modules"}

// NewCommand returns the "ui" command.
func NewCommand(a *cli.App) *cobra.Command {
	var port uint16
	var noOpen bool
	cmd := &cobra.Command{
		Use:   "ui [PAGE]",
		Short: "Open the web console",
		Long: `Serve the web console on 127.0.0.1 and open it in a browser. The console runs
until you interrupt the command.

The console shows your workloads with their request rates, errors and profiles,
and the requests that you have caught. It uses your credentials, and lists only
the pages that you can use.

The command prints a login link, which works once and expires after 10 minutes.
A used or expired link opens a page with a button that prints a new link in your
terminal.`,
		Example: `  trivet ui
  trivet ui workloads/shop/checkout
  trivet ui --no-open --port 7500   # for ssh -L 7500:127.0.0.1:7500`,
		SuggestFor:        []string{"console", "dashboard", "web"},
		Args:              cobra.MaximumNArgs(1),
		ValidArgsFunction: cli.CompleteValues(mainPages...),
		RunE: func(cmd *cobra.Command, args []string) error {
			page, err := parsePage(newSections(a), args)
			if err != nil {
				return err
			}
			return serve(cmd.Context(), a, console.Config{Port: int(port)}, func(s *console.Server) {
				printLink(a, s.NewLink(page))
				a.Printer().Notef("The link works once, within %.0f minutes. Press Ctrl-C to stop the console.",
					console.LinkLifetime.Minutes())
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

// parsePage returns the page that the arguments name, or "" for the first.
func parsePage(sections []console.Section, args []string) (string, error) {
	if len(args) == 0 || args[0] == "" {
		return "", nil
	}
	pages := http.NewServeMux()
	for _, section := range sections {
		for _, page := range section.Pages {
			pages.Handle(page.Path, http.NotFoundHandler())
		}
	}
	if u, err := url.Parse("/" + strings.Trim(args[0], "/")); err == nil {
		if _, pattern := pages.Handler(&http.Request{URL: u}); pattern != "" {
			return u.String()[1:], nil
		}
	}
	return "", render.Usagef("the console has no page %q", args[0]).
		WithHint("use one of %s, or workloads/NAMESPACE/NAME", strings.Join(mainPages, ", "))
}

func printLink(a *cli.App, link string) {
	err := a.Printer().Resultf(map[string]string{"url": link}, "Console: %s", link)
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
