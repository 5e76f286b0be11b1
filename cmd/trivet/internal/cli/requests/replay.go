// Package requests implements "trivet catch" and "trivet replay".
package requests

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/retry"
	"trivet/local/requests/inspector"
)

// pollInterval is the time between checks for the response to a replay.
const pollInterval = 100 * time.Millisecond

type replayOptions struct {
	address          string
	headers          []string
	list, show, curl bool
}

// NewReplayCommand returns the "trivet replay" command.
func NewReplayCommand(a *cli.App) *cobra.Command {
	var o replayOptions
	cmd := &cobra.Command{
		Use:   "replay [ID]",
		Short: "Send a caught or intercepted request to your own program",
		Long: `Send a request again, with its real credentials, and print the old status and the
new response. The default is the last request that was caught or intercepted.

It goes to the local port of your intercept, or else to the pod's port in your
"trivet run" of the workload, or else to that port on localhost. The command waits
for 10 minutes, which leaves time for a breakpoint.`,
		Example: `  # Send the last request to your program
  trivet replay

  # Send it to a program that listens on another port than the pod
  trivet replay --to 3000

  # Send it with another header
  trivet replay -H 'x-debug: 1'

  # List the requests of the last day, and print the last one for curl
  trivet replay --list
  trivet replay --curl`,
		SuggestFor: []string{"requests", "resend"},
		Args: func(cmd *cobra.Command, args []string) error {
			if o.list || len(args) == 0 {
				return cli.NoArgs(cmd, args)
			}
			return cli.OneArg("an ID")(cmd, args)
		},
		ValidArgsFunction: cli.CompleteFirstArg(completeIDs(a)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			if a.Flags.Timeout > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, a.Flags.Timeout)
				defer cancel()
			}
			return o.run(ctx, a, args)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.address, "to", "", "Send it to this `address`: PORT, HOST:PORT or unix:PATH")
	f.StringArrayVarP(&o.headers, "header", "H", nil, "Set or replace the header `'NAME: VALUE'` of the request (repeatable)")
	f.BoolVar(&o.list, "list", false, "List the requests on this machine, and send nothing")
	f.BoolVar(&o.show, "show", false, "Print the request and its response, and send nothing")
	f.BoolVar(&o.curl, "curl", false, "Print the request as a curl command with masked credentials, and send nothing")
	cmd.MarkFlagsMutuallyExclusive("to", "list", "show", "curl")
	cmd.MarkFlagsMutuallyExclusive("header", "list", "show")
	cli.CompleteNoFiles(cmd, "to", "header")
	return cmd
}

// completeIDs completes the IDs of requests, the latest first.
func completeIDs(a *cli.App) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, prefix string) (ids []string, _ cobra.ShellCompDirective) {
		ctx, cancel := context.WithTimeout(cmd.Context(), cli.CompletionTimeout)
		defer cancel()
		var all []inspector.Summary
		if h, err := openHistory(ctx, a); err == nil {
			all, _ = listMatches(cmd.Context(), a, h, "") // completion cannot show an error
		}
		for _, s := range slices.Backward(all) {
			if strings.HasPrefix(s.ID, prefix) {
				ids = append(ids, cobra.CompletionWithDesc(s.ID, render.Clean(s.Workload+" "+s.Method+" "+s.Target)))
			}
		}
		return ids, cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveKeepOrder
	}
}

func (o *replayOptions) run(ctx context.Context, a *cli.App, args []string) error {
	changes, err := intercept.ParseRequest("", "/", o.headers)
	if err != nil {
		return err
	}
	var header capture.Fields
	for _, f := range changes.Fields {
		header = append(header, capture.Field{Name: string(f.Name), Value: string(f.Value)})
	}
	h, err := openHistory(ctx, a)
	if err != nil {
		return err
	}
	if o.list {
		return printList(ctx, a, h)
	}
	id, err := selectRequest(ctx, a, h, args)
	if err != nil {
		return err
	}
	original, err := h.Get(id, false)
	if err != nil {
		return err
	}
	if o.show {
		return printRequest(a, original)
	}
	if o.curl {
		return printCurl(a, h, original, header)
	}
	d, err := replay(ctx, a, h, id, o.address, header)
	if err != nil {
		a.SuggestCluster(original.Cluster)
		return fmt.Errorf("replay %s: %w", id, err)
	}
	v := replayView{newDetailView(d), newSummaryView(original.Summary)}
	err = render.Object(a.Printer(), v, func(w io.Writer) error { return writeLines(w, formatReplay(original.Summary, d)) })
	if err == nil && d.Aborted {
		return errs.Errorf(codes.Unavailable, "replay %s ended without a complete response", d.ID).WithHint("see whether your program has crashed")
	}
	return err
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

// selectRequest returns the ID in args, or else that of the last request. It skips replays, so
// that each attempt at a fix is compared with the original.
func selectRequest(ctx context.Context, a *cli.App, h *inspector.History, args []string) (string, error) {
	if len(args) > 0 && args[0] != "last" {
		return args[0], nil
	}
	all, err := listMatches(ctx, a, h, "-is:replay")
	// A process that does not answer may have a later request.
	if err := errors.Join(append(h.Errors, err)...); err != nil {
		return "", err
	}
	if len(all) == 0 {
		return "", errs.Errorf(codes.NotFound, "no request has been caught or intercepted").WithHint("catch one with 'trivet catch WORKLOAD'")
	}
	return all[len(all)-1].ID, nil
}

func printList(ctx context.Context, a *cli.App, h *inspector.History) error {
	all, err := listMatches(ctx, a, h, "")
	if err == nil {
		err = render.List(a.Printer(), render.Map(all, newSummaryView), 0, "caught or intercepted requests", listColumns(a))
	}
	if err == nil && len(h.Errors) > 0 {
		return fmt.Errorf("the latest requests may be missing: %w", errors.Join(h.Errors...))
	}
	return err
}

func printRequest(a *cli.App, d inspector.Detail) error {
	err := render.Object(a.Printer(), newDetailView(d), func(w io.Writer) error { return writeLines(w, formatExchange(d)) })
	if err == nil && d.Masked && !a.Printer().Format.Structured() {
		a.Printer().Notef("To see the masked values, run 'trivet ui requests'.")
	}
	return err
}

func printCurl(a *cli.App, h *inspector.History, d inspector.Detail, header capture.Fields) error {
	command, err := h.Curl(d.ID, false, header...)
	if err != nil {
		return err
	}
	return render.Object(a.Printer(), map[string]string{"id": d.ID, "curl": command}, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, command)
		if d.Masked {
			a.Printer().Notef("To see the masked values, run 'trivet ui requests'.")
		}
		return err
	})
}

// replay returns once the response has ended, or has proved to be a stream. address may be empty.
func replay(ctx context.Context, a *cli.App, h *inspector.History, original, address string, header capture.Fields) (d inspector.Detail, _ error) {
	if address != "" {
		return h.ReplayTo(ctx, original, address, header...)
	}
	id, err := h.Replay(ctx, original, header...)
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
