// Package requests implements "trivet requests", which catches requests in the cluster, and
// reads and replays the requests captured on this machine.
package requests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/retry"
	"trivet/local/requests/inspector"
)

// pollInterval is the time between checks for the response to a replay.
const pollInterval = 100 * time.Millisecond

// NewCommand returns the "trivet requests" command.
func NewCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "requests",
		Short: "Catch, inspect and replay requests",
		Long: `Inspect and replay the HTTP and gRPC requests that your intercepts and catches
have received on this machine. They are kept for a day, also after those end.
"trivet ui requests" shows the same requests in a browser.`,
	}
	cmd.AddCommand(newCatchCmd(a), newListCmd(a), newShowCmd(a), newReplayCmd(a), newClearCmd(a))
	return cmd
}

func openHistory(ctx context.Context, a *cli.App) (*inspector.History, error) {
	dir, err := a.StateDir()
	if err != nil {
		return nil, err
	}
	return inspector.Open(ctx, dir), nil
}

// listMatches applies --namespace in addition to the filter.
func listMatches(ctx context.Context, a *cli.App, h *inspector.History, filter string) ([]inspector.Summary, error) {
	if a.Flags.Namespace != "" {
		filter += " namespace:" + a.Flags.Namespace
	}
	l, err := h.List(ctx, filter)
	return l.Matches, err
}

// lastHelp is part of the help of the commands that call selectRequest.
const lastHelp = `"last" is the newest request that was intercepted, caught or replayed. With a
FILTER, as for "trivet requests list", it is the newest that matches.`

// checkSelection accepts an ID, or "last" and a filter.
func checkSelection(cmd *cobra.Command, args []string) error {
	if len(args) > 0 && args[0] == "last" {
		return nil
	}
	return cli.OneArg("an ID or last")(cmd, args)
}

// selectRequest returns the history and the ID for which args stand.
func selectRequest(ctx context.Context, a *cli.App, args []string) (*inspector.History, string, error) {
	h, err := openHistory(ctx, a)
	if err != nil || args[0] != "last" {
		return h, args[0], err
	}
	filter := strings.Join(args[1:], " ")
	all, err := listMatches(ctx, a, h, filter)
	// A process that does not answer may have a later request.
	if err := cmp.Or(err, errors.Join(h.Errors...)); err != nil {
		return nil, "", err
	}
	if len(all) == 0 && filter != "" {
		return nil, "", errs.Errorf(codes.NotFound, "no captured request matches %q", filter).WithHint("see all with 'trivet requests list'")
	}
	if len(all) == 0 {
		return nil, "", errs.Errorf(codes.NotFound, "no requests have been captured").
			WithHint("catch one with 'trivet requests catch -w WORKLOAD', or intercept a port with 'trivet run WORKLOAD -p PORT -- COMMAND'")
	}
	return h, all[len(all)-1].ID, nil
}

func newListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list [FILTER...]",
		Short: "List captured requests, oldest first",
		Long: `List the captured requests that match every word of FILTER, oldest first.

A word matches text in the method, path or status. Other forms are status:5xx,
workload:NAME, intercept:NAME, HEADER:TEXT, is:failed, is:pending, is:caught and
is:replay. After --, a leading - negates a word.`,
		Example: `  trivet requests list
  trivet requests list post is:failed`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			h, err := openHistory(cmd.Context(), a)
			if err != nil {
				return err
			}
			matches, err := listMatches(cmd.Context(), a, h, strings.Join(args, " "))
			if err != nil {
				return err
			}
			err = render.List(a.Printer(), render.Map(matches, newSummaryView), 0, "requests", listColumns(a))
			if err == nil && len(h.Errors) > 0 {
				return fmt.Errorf("the latest requests may be missing: %w", errors.Join(h.Errors...))
			}
			return err
		},
	}
}

func newShowCmd(a *cli.App) *cobra.Command {
	var reveal, curl bool
	cmd := &cobra.Command{
		Use:   "show ID|last [FILTER...]",
		Short: "Show a captured request and its response",
		Long:  "Show a captured request and its response.\n\n" + lastHelp,
		Example: `  trivet requests show last
  trivet requests show last --reveal --curl`,
		Args: checkSelection,
		RunE: func(cmd *cobra.Command, args []string) error {
			h, id, err := selectRequest(cmd.Context(), a, args)
			if err != nil {
				return err
			}
			if curl {
				return printCurl(a, h, id, reveal)
			}
			d, err := h.Get(id, reveal)
			if err != nil {
				return err
			}
			err = render.Object(a.Printer(), newDetailView(d), func(w io.Writer) error { return writeLines(w, formatExchange(d)) })
			if err == nil && d.Masked && !a.Printer().Format.Structured() {
				a.Printer().Notef("To see the masked values, add --reveal.")
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&reveal, "reveal", false, "Show credentials instead of placeholders")
	cmd.Flags().BoolVar(&curl, "curl", false, "Print the request as a curl command")
	return cmd
}

func printCurl(a *cli.App, h *inspector.History, id string, reveal bool) error {
	command, err := h.Curl(id, reveal)
	if err != nil {
		return err
	}
	return render.Object(a.Printer(), map[string]string{"id": id, "curl": command}, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, command)
		return err
	})
}

func newReplayCmd(a *cli.App) *cobra.Command {
	var address string
	cmd := &cobra.Command{
		Use:   "replay ID|last [FILTER...]",
		Short: "Send a captured request to your process again",
		Long: `Send a captured request, with its real credentials, to the process that now
intercepts its workload and port on this machine, or to the address that --to
names. Print the original status and the new response. The original caller sees
nothing, but your process repeats any side effects.

` + lastHelp + `

The command waits for up to 10 minutes, which leaves time for a breakpoint. It
fails if the request cannot be delivered or the response is cut off. It succeeds
for any HTTP status.`,
		Example: `  trivet requests replay last
  trivet requests replay last is:caught --to 8080`,
		Args: checkSelection,
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			if a.Flags.Timeout > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, a.Flags.Timeout)
				defer cancel()
			}
			h, id, err := selectRequest(ctx, a, args)
			if err != nil {
				return err
			}
			original, err := h.Get(id, false)
			if err != nil {
				return fmt.Errorf("replay %s: %w", id, err)
			}
			d, err := replay(ctx, a, h, id, address)
			if err != nil {
				return fmt.Errorf("replay %s: %w", id, err)
			}
			v := replayView{newDetailView(d), newSummaryView(original.Summary)}
			err = render.Object(a.Printer(), v, func(w io.Writer) error { return writeLines(w, formatReplay(original.Summary, d)) })
			if err == nil && d.Aborted {
				return errs.Errorf(codes.Unavailable, "replay %s ended without a complete response", d.ID).WithHint("see whether your process has crashed")
			}
			return err
		},
	}
	cmd.Flags().StringVar(&address, "to", "", "Send it to this `server`, which needs no intercept: PORT, HOST:PORT or unix:PATH")
	return cmd
}

// replay returns once the response has ended, or has proved to be a stream. address may be empty.
func replay(ctx context.Context, a *cli.App, h *inspector.History, original, address string) (d inspector.Detail, _ error) {
	if address != "" {
		return h.ReplayTo(ctx, original, address)
	}
	id, err := h.Replay(ctx, original)
	if err != nil {
		return d, err
	}
	for {
		h, err = openHistory(ctx, a)
		if err != nil {
			return d, err
		}
		d, err = h.Get(id, false)
		// A process that does not answer may not have saved the replay yet.
		unsaved := err != nil && len(h.Errors) > 0
		if !unsaved && d.IsSettled() {
			return d, err
		}
		if err := retry.Sleep(ctx, pollInterval); err != nil {
			return d, fmt.Errorf("wait for the response: %w", err)
		}
	}
}

func newClearCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "clear",
		Short: "Remove all captured requests from this machine",
		Args:  cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), cmp.Or(a.Flags.Timeout, cli.DefaultTimeout))
			defer cancel()
			h, err := openHistory(ctx, a)
			if err != nil {
				return err
			}
			return h.Clear(ctx)
		},
	}
}
