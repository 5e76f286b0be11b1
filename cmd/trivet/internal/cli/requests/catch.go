package requests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/capture"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	"trivet/internal/output/render"
	"trivet/local/network"
	"trivet/local/requests/catch"
	"trivet/local/requests/inspector"
	"trivet/local/session"
)

var errExpired = errors.New("the time to wait has passed")

type catchOptions struct {
	spec     catch.Spec
	filter   intercept.FilterOptions
	duration time.Duration
	route    client.Route
	save     saver
	project  intercept.ProjectOptions
}

// NewCatchCommand returns the "trivet catch" command.
func NewCatchCommand(a *cli.App) *cobra.Command {
	var o catchOptions
	cmd := &cobra.Command{
		Use:   "catch WORKLOAD",
		Short: "Wait for a request that fails in the cluster, and keep it for replay",
		Long: `Print the next request to a workload that fails or is slow. The output includes
the response, and the calls that the pod made in the meantime. The request is
kept for a day, so that you can send it again with "trivet replay". A catch
reads copies of the pods' traffic. It touches no request, and sends none.

By default, a request counts as failed if it gets a 5xx status, a gRPC error or
no complete response.

A catch cannot read an HTTP/2 or gRPC connection that was open before it began.
It names such connections, and --reconnect asks their callers to reconnect. That
flag can also be set in trivet.yaml, and requires the "steal" permission.

A file from --save holds the data of the workload's callers, for up to 5,000
requests and 128 MiB. Only the credentials that trivet recognizes are masked.
Name more with --mask, or under "mask:" in trivet.yaml.

The port must carry HTTP or gRPC without TLS. Requires the "copy" permission.`,
		Example: `  # Catch the next server error, and keep it in a file
  trivet catch checkout --status 5xx --save bug.har

  # Catch a failure of a route that "trivet top" shows
  trivet catch checkout --route 'GET /order/{id}'

  # Catch a GraphQL error, which has the status 200
  trivet catch api --response-text '"errors"'

  # Catch five slow requests, waiting for at most a minute
  trivet catch deploy/checkout --slower-than 2s --count 5 --for 1m`,
		Annotations: map[string]string{"common": "status slower-than response-text route header count for save"},
		SuggestFor:  []string{"requests", "capture", "record"},
		Args:        cli.OptionalWorkload(&o.spec.Workload),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteWorkloads()),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := o.complete(a, cmd); err != nil {
				return err
			}
			// The catch must also be removed if the terminal or the output's reader goes away.
			signal.Ignore(syscall.SIGPIPE)
			ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP)
			defer stop()
			if err := o.save.open(a); err != nil {
				return err
			}
			err := o.run(ctx, a)
			if err := o.save.finish(a, o.spec.Catch); err != nil {
				return err
			}
			if err != nil && ctx.Err() != nil {
				return render.ExitStatus(render.ExitCode(cli.ErrInterrupted))
			}
			return err
		},
	}
	f := cmd.Flags()
	f.StringArrayVarP(&o.spec.Ports, "port", "p", nil,
		"Watch this port of the workload, by name or number. If you give both parts of `LOCAL[:REMOTE]`, LOCAL is ignored "+
			"(repeatable; default: the HTTP port, or else all TCP ports)")
	f.StringSliceVar(&o.spec.Statuses, "status", nil,
		"Catch requests with one of these `statuses`, such as 5xx, 502,503 or UNAVAILABLE (default failed)")
	f.DurationVar(&o.spec.SlowerThan, "slower-than", 0,
		"Catch only requests that take longer than this; without --status, any status matches")
	f.StringVar(&o.spec.ResponseText, "response-text", "",
		"Catch only requests whose response body contains this `text`; without --status, any status matches")
	f.IntVar(&o.spec.Limit, "count", 1, "Exit after catching `n` requests; 0 means no limit")
	f.DurationVar(&o.duration, "for", 0, "Stop waiting after this time")
	f.StringVar(&o.save.path, "save", "", "Also write the requests to this HAR `file`, with the credentials that trivet recognizes masked")
	intercept.AddMaskFlag(f, &o.spec.Masking.Fields)
	o.filter.AddFlags(f)
	f.Lookup("header").Usage = "Catch only requests with the header `'NAME: VALUE'`; " +
		"a value that starts with ^ is a regular expression (repeatable)"
	f.Lookup("route").Usage = "Catch only requests for this `path`, such as '/api/*' or 'GET /order/{id}' (repeatable)"
	f.Lookup("method").Usage = "Catch only requests with this `method` (repeatable)"
	f.Lookup("key").Usage = "Catch only requests that carry this `KEY`, as in the header 'trivet: KEY'; " +
		"use '" + session.OwnKey + "' for your own"
	intercept.AddReconnectFlag(f, &o.spec.Reconnect)
	o.project.AddFlagsForKey(cmd, "reconnect")
	cli.AddRouteFlag(cmd, &o.route)
	cli.CompleteNoFiles(cmd, "port", "header", "route", "method", "key", "response-text", "mask")
	cli.CompleteFlag(cmd, "status", cli.CompleteValues("failed", "4xx", "5xx"))
	return cmd
}

// complete validates the flags and fills in o.spec.
func (o *catchOptions) complete(a *cli.App, cmd *cobra.Command) (err error) {
	switch {
	case o.spec.Workload == "":
		return render.Usagef("trivet catch requires a workload").WithHint("run 'trivet list' to see the choices")
	case o.spec.Limit < 0 || o.duration < 0:
		return render.Usagef("--count and --for must not be negative")
	case o.spec.ResponseText == "" && cmd.Flags().Changed("response-text"):
		return render.Usagef("--response-text must not be empty")
	case o.save.path != "" && o.spec.Limit > inspector.MaxSaved:
		return render.Usagef("--save holds at most %d requests", inspector.MaxSaved).WithHint("lower --count, and save several files")
	case o.spec.Limit != 1:
		if err := a.RequireStreamingFormat(cmd); err != nil {
			return err
		}
	}
	notice, err := o.project.ApplyWorkloadKey(a, cmd, o.spec.Workload)
	if err != nil {
		return err
	} else if notice != "" {
		a.Printer().Notef("%s", notice)
	}
	named, err := o.project.ReadMask(a)
	if err != nil {
		return err
	}
	o.spec.Masking = capture.Masking{Fields: append(o.spec.Masking.Fields, named...), Routes: o.filter.Routes()}
	for i, port := range o.spec.Ports {
		// The same LOCAL:REMOTE as for an intercept selects the same port.
		o.spec.Ports[i] = port[strings.IndexByte(port, ':')+1:]
	}
	o.spec.Ports = slices.Compact(slices.Sorted(slices.Values(o.spec.Ports)))
	o.spec.Namespace, o.spec.KeepAll = a.Flags.Namespace, o.save.path != ""
	o.spec.Filter, err = o.filter.Parse()
	return cmp.Or(err, o.spec.Validate())
}

func (o *catchOptions) run(ctx context.Context, a *cli.App) error {
	dialCtx, cancel := a.Timeout(ctx)
	defer cancel()
	pool, err := a.Dial(dialCtx)
	if err != nil {
		return err
	}
	defer pool.Close()
	c, err := a.Context()
	if err != nil {
		return err
	}
	if o.spec.Filter.Key == session.OwnKey {
		o.spec.Filter.Key, err = c.Key(dialCtx)
		if err != nil {
			return err
		}
	}
	dir, err := a.StateDir()
	if err != nil {
		return err
	}
	callsCtx := ctx // --for limits only the wait for a request
	limit := cmp.Or(o.duration, a.Flags.Timeout)
	if limit > 0 {
		ctx, cancel = context.WithTimeoutCause(ctx, limit, errExpired)
		defer cancel()
	}
	ready, count, workload := false, 0, o.spec.Workload
	cfg := catch.Config{Pool: pool, Context: c, StateDir: dir, UserName: a.UserName(), Route: o.route}
	err = catch.Run(ctx, cfg, o.spec, catch.Handler{
		Ready: func(ports []client.InterceptStatus) {
			ready = true
			a.Printer().Notef("%s", describeCatch(o.spec, ports))
			for _, status := range ports {
				workload = status.Workload
				warnAboutProtocols(a, status.Ports)
			}
		},
		Warn:    network.Throttle(func(err error) { intercept.PrintEvent(a, session.WarningEvent("", err)) }),
		Note:    func(e client.Event) { intercept.PrintEvent(a, e) },
		Recover: func() { a.Printer().Notef("The catch has resumed.") },
		Match: func(d inspector.Detail) error {
			count++
			if err := o.save.add(d); err != nil {
				return err
			}
			return o.printMatch(callsCtx, a, pool, d)
		},
	})
	switch {
	case errs.Reason(err) == client.ReasonWorkloadNotFound:
		return cli.SuggestWorkload(ctx, pool, cmp.Or(c.Namespace, "default"), o.spec.Workload, err)
	case !errors.Is(err, errExpired):
		return err
	case !ready && count == 0:
		return errs.Errorf(codes.DeadlineExceeded, "no request was caught in %v, because the pods had not begun to watch", limit)
	case count == 0:
		return errs.Errorf(codes.DeadlineExceeded, "no request was caught in %v", limit).
			WithHint("%s", explainNoMatch(o.spec.Catch, limit, workload))
	case o.spec.Limit > 0:
		// Only a catch with a count can fall short. Any other catch runs until the time expires.
		return render.PartialFailuref("caught %d of %d requests in %v", count, o.spec.Limit, limit)
	}
	return nil
}

// warnAboutProtocols warns of the ports that probably do not carry plain HTTP.
func warnAboutProtocols(a *cli.App, ports []client.InterceptPort) {
	for _, port := range ports {
		if other := intercept.GuessOtherProtocol(port); other != "" {
			intercept.PrintWarning(a, errs.Errorf(codes.InvalidArgument,
				"port %d is usually %s, but a catch sees only HTTP and gRPC without TLS", port.Number, other).
				WithHint("catch the request that causes the call, at the workload that makes it"))
		}
	}
}

// printMatch prints a caught request: with its pod's calls if it is the only one, and otherwise in brief.
func (o *catchOptions) printMatch(ctx context.Context, a *cli.App, pool *client.Pool, d inspector.Detail) error {
	if o.spec.Limit == 1 {
		return printWithCalls(ctx, a, pool, d, o.formatNextSteps(a, d))
	}
	return render.Object(a.Printer(), newDetailView(d), func(w io.Writer) error {
		return writeLines(w, append(formatCaught(d), o.formatNextSteps(a, d)...))
	})
}

// explainNoMatch returns the hint for a catch that has waited in vain. The nodes report only
// matches, so it is unknown whether there were other requests, and in which protocol.
func explainNoMatch(c client.Catch, waited time.Duration, workload string) string {
	advice := "to catch a request that hangs, use --slower-than 1s without --status"
	if c.ResponseText != "" {
		advice = "the text must occur exactly, with the same case, spaces and escapes"
	} else if c.SlowerThan > 0 && len(c.Statuses) == 0 {
		delay := c.SlowerThan + httpcatch.SlowGrace
		advice = fmt.Sprintf("a request that hangs is caught only %v after it began, so try --for %v", delay, 2*max(waited, delay))
	}
	return fmt.Sprintf("%s; 'trivet top %s' shows which requests fail or are slow, also those that a catch cannot see (TLS, databases)",
		advice, errs.ShellQuote(workload))
}

// describeCatch returns the line that describes the requests that the command waits for.
func describeCatch(spec catch.Spec, ports []client.InterceptStatus) string {
	var numbers []string
	for _, status := range ports {
		for _, port := range status.Ports {
			numbers = append(numbers, strconv.Itoa(port.Number))
		}
	}
	first, watching := ports[0], 0
	for _, pod := range first.Pods {
		if pod.Err == nil {
			watching++
		}
	}
	pods := fmt.Sprintf("%d of %d pods", watching, len(first.Pods))
	if watching == 1 && len(first.Pods) == 1 {
		pods = "1 pod"
	}
	conditions := strings.TrimSuffix(spec.Catch.String()+", "+spec.Filter.String(), ", ")
	return fmt.Sprintf("Waiting for requests to %s/%s:%s (%s): %s",
		first.Namespace, first.Workload, strings.Join(numbers, ","), pods, conditions)
}

func formatCaught(d inspector.Detail) []string {
	v := newSummaryView(d.Summary)
	line := fmt.Sprintf("Caught %s in pod %s: %s %s: %s after %s", d.ID, d.Pod, d.Method, d.Target, v.formatStatus(), v.formatDuration())
	return []string{line}
}

// formatNextSteps says how to replay a match: in full, or in one line if there are several.
func (o *catchOptions) formatNextSteps(a *cli.App, d inspector.Detail) []string {
	replay := a.Scope("  trivet replay " + d.ID)
	switch {
	case d.Unreplayable != "":
		return []string{"  It cannot be replayed: " + d.Unreplayable}
	case o.save.path != "":
		return nil // the saver names one step for the whole file
	case o.spec.Limit != 1:
		return []string{replay}
	}
	if c, err := a.Context(); err == nil && c.OwnPrograms {
		return []string{"Edit your program, let it reload or restart it, and send the request again:", replay}
	}
	run := a.Scope("  trivet run " + errs.ShellQuote(d.Workload) + " -- COMMAND")
	return []string{fmt.Sprintf("To debug it, start your program on port %d, and replay it from another terminal:", d.Port), run, replay}
}
