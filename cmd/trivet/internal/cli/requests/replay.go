// Package requests implements "trivet catch" and "trivet replay".
package requests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	"trivet/internal/lazyregexp"
	"trivet/internal/output/render"
	"trivet/internal/stringsx"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
	"trivet/local/runsession/project"
	nodev1 "trivet/proto/trivet/node/v1"
)

type replayOptions struct {
	address, baseline              string
	headers, expect, ignore, reads []string
	list, show, curl               bool
	rules                          verdict.Rules
	project                        intercept.ProjectOptions
}

// NewReplayCommand returns the "trivet replay" command.
func NewReplayCommand(a *cli.App) *cobra.Command {
	var o replayOptions
	cmd := &cobra.Command{
		Use:   "replay [ID|FILE]",
		Short: "Send caught requests to your own program, and check its responses",
		Long: `Send a request again with its real credentials, and print the old status and the
new response. By default, the last request that was caught or intercepted is
sent. FILE is a HAR file from "trivet catch --save" or from a browser, or - for
standard input. To select one of its requests, add the number, as in FILE#2.

Unless you set --to, the request goes to the first of these that applies:

  1. The local port of your intercept
  2. Your program in the workload's "trivet run" session, on the pod's port number
  3. The workload itself, if it is your own program or container under "trivet dev"

If none applies, nothing is sent.

A file may have up to 256 MiB, also once its bodies are decompressed, and 50,000
requests, each with up to 10,000 headers, cookies or form fields.

The command waits up to 10 minutes for a response, so you have time to stop at a
breakpoint. It never contacts the host that a file names, and does not follow
redirects.

A read is a GET, HEAD or OPTIONS request, a GraphQL query, a gRPC method that
declares no side effects, or a route in --reads. Any other request is a possible
write, and is sent only to your program. When you replay several requests,
possible writes are skipped unless you add --writes.

With --diff, each read is also sent to the workload's pod, once before and once
after your program. A value that is the same in both of the pod's responses must
be the same in yours. If a value differs between them, yours needs only the same
type and format. When a response differs, the command repeats the request, and
reports the difference only if it appears again. Without a cluster, --diff
compares with the recorded response. For your own programs under "trivet dev",
it compares with the responses that the catch saved before your change.

Every difference counts, unless the baseline was seen to vary there or --ignore
names it. The output lists what a rule of thumb has excused, such as a version in
a link to a static file.

The exit code is 1 if the check of --expect or --diff fails. It is also 1 if a
request that failed in the recording, or most of the requests, were not checked,
or if a request was sent and could not be judged. A successful request that is
out of date counts only if no other request of its route could be checked.`,
		Example: `  # Send the last request to your program
  trivet replay

  # Check that a bug is fixed
  trivet replay bug.har --expect 2xx

  # Check that no other response has changed
  trivet replay good.har --diff

  # Also compare the calls of a gRPC method that only reads
  trivet replay good.har --diff --reads /shop.Stock/Get

  # Compare two local builds, ignoring the field "version" and any "Built on" line
  trivet replay good.har --diff --to 3000 --baseline 3001 --ignore version --ignore 'Built on .*'

  # Send a browser's requests to a port, with your own credentials
  trivet replay site.har --to 3000 -H 'Cookie: session=abc'

  # List the requests of the last day, and print the last one for curl
  trivet replay --list
  trivet replay --curl`,
		SuggestFor: []string{"requests", "resend"},
		Args: func(cmd *cobra.Command, args []string) error {
			if o.list {
				return cli.NoArgs(cmd, args)
			}
			return cli.OptionalArg(cmd, args)
		},
		ValidArgsFunction: cli.CompleteFirstArg(completeIDs(a)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			if a.Flags.Timeout > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, a.Flags.Timeout)
				defer cancel()
			}
			return o.run(ctx, a, cmd, args)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.address, "to", "", "Send the request to this `address`: PORT, HOST:PORT or unix:PATH")
	f.StringArrayVarP(&o.headers, "header", "H", nil, "Set or replace the header `'NAME: VALUE'` of the request (repeatable)")
	f.StringSliceVar(&o.expect, "expect", nil, "Fail unless each response has one of these `statuses`, such as 2xx, 200,404 or OK")
	f.BoolVar(&o.rules.Diff, "diff", false, "Fail unless each response matches the baseline in status, headers and body")
	f.StringVar(&o.baseline, "baseline", "",
		"Compare with this `source`: 'cluster', 'recording', or an address such as HOST:PORT "+
			"(default: cluster, unless it is unreachable or runs your own programs)")
	f.StringArrayVar(&o.ignore, "ignore", nil,
		"Ignore this `part` of the response in --diff: a header, a field at any depth, a path such as .items[].id, "+
			"or a regular expression for text (repeatable)")
	f.StringArrayVar(&o.reads, "reads", nil,
		"Treat this `route` as a read, which is safe to repeat and to send to the pod, "+
			"such as 'POST /search' or /shop.Stock/Get (repeatable)")
	f.BoolVar(&o.rules.Writes, "writes", false,
		"When replaying several requests, also send possible writes, with their original credentials")
	f.StringVar(&o.rules.Host, "site", "",
		"From a browser's HAR file, send only the requests for this `host` (default: the host that answered the most)")
	f.BoolVar(&o.list, "list", false, "List the requests stored on this machine, and send nothing")
	f.BoolVar(&o.show, "show", false, "Print the request and its response, and send nothing")
	f.BoolVar(&o.curl, "curl", false, "Print the request as a curl command with recognized credentials masked, and send nothing")
	o.project.AddFlagsForKey(cmd, "reads")
	project.MarkSensitive(f, "reads") // a wrong route repeats writes in the pod
	for _, sending := range []string{"expect", "diff", "reads", "writes", "site"} {
		cmd.MarkFlagsMutuallyExclusive(sending, "list", "show", "curl")
	}
	cmd.MarkFlagsMutuallyExclusive("header", "list", "show")
	cmd.MarkFlagsMutuallyExclusive("to", "list", "show")
	cli.CompleteNoFiles(cmd, "to", "header", "ignore", "reads", "site")
	cli.CompleteFlag(cmd, "baseline", cli.CompleteValues(baselineCluster, baselineRecording))
	cli.CompleteFlag(cmd, "expect", cli.CompleteValues("2xx", "OK"))
	return cmd
}

// completeIDs completes HAR files, and the IDs of requests with the latest first.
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
		files, _ := filepath.Glob(prefix + "*.har") // a malformed pattern matches nothing
		return append(files, ids...), cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveKeepOrder
	}
}

func (o *replayOptions) run(ctx context.Context, a *cli.App, cmd *cobra.Command, args []string) error {
	if err := o.completeRules(); err != nil {
		return err
	}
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
	requests, closeFile, err := o.load(a, h, id, header)
	defer closeFile()
	if err != nil {
		return err
	}
	switch err := o.checkNarrowing(a, requests); {
	case err != nil:
		return err
	case o.curl:
		return o.printCurl(a, h, requests[0].Detail, header)
	case o.show:
		return printRequests(ctx, a, requests)
	}
	if err := o.loadReads(a, cmd, requests); err != nil {
		return err
	}
	return o.send(ctx, a, h, requests)
}

// checkNarrowing refuses a --site or a -n that the requests would ignore.
func (o *replayOptions) checkNarrowing(a *cli.App, requests []*inspector.Request) error {
	if o.rules.Host != "" && !slices.ContainsFunc(requests, func(r *inspector.Request) bool { return r.Host != "" }) {
		return render.Usagef("--site applies only to a browser's file").WithHint("select a caught request by its ID, or as FILE#2")
	}
	namespace := a.Flags.Namespace
	if namespace == "" || namespace == a.Getenv(cli.FlagVariable("namespace")) { // the variable is only a default
		return nil
	}
	for _, r := range requests {
		if r.Namespace != "" && r.Namespace != namespace {
			return render.Usagef("%s was caught in namespace %s, not %s", r.ID, r.Namespace, namespace).
				WithHint("leave out -n; to send it to another program, add --to PORT")
		}
	}
	return nil
}

// loadReads fills in o.rules.Reads from the flag, or else from the project file if that can make a difference.
func (o *replayOptions) loadReads(a *cli.App, cmd *cobra.Command, requests []*inspector.Request) error {
	mayWrite := func(r *inspector.Request) bool { return !o.rules.IsRead(r.Detail) }
	if (o.rules.Diff || len(requests) > 1) && slices.ContainsFunc(requests, mayWrite) {
		notice, err := o.project.ApplyKey(a, cmd)
		if err != nil {
			return err
		}
		if notice != "" {
			a.Printer().Notef("%s", notice)
		}
	}
	for _, value := range o.reads {
		route, err := verdict.ParseReadRoute(value)
		if err != nil {
			return render.Usagef("--reads: %v", err)
		}
		o.rules.Reads = append(o.rules.Reads, route)
	}
	return nil
}

// completeRules validates the flags and fills in o.rules.
func (o *replayOptions) completeRules() (err error) {
	if !o.rules.Diff && (o.ignore != nil || o.baseline != "") {
		return render.Usagef("--ignore and --baseline require --diff")
	}
	o.rules.Ignore, err = verdict.ParseIgnores(o.ignore)
	if err != nil {
		return render.Usagef("--ignore: %v", err)
	}
	if !slices.Contains([]string{"", baselineCluster, baselineRecording}, o.baseline) {
		from, err := inspector.ParseAddress(o.baseline)
		if err != nil {
			return render.Usagef("invalid --baseline %q: must be cluster, recording, PORT, HOST:PORT or unix:PATH", o.baseline)
		}
		// The program that trivet finds by itself could be the baseline, and would agree with itself.
		if o.address == "" {
			return render.Usagef("--baseline with an address requires --to").WithHint("name your build's port with --to")
		}
		if to, _ := inspector.ParseAddress(o.address); to.Address == from.Address {
			return render.Usagef("--baseline and --to name the same program")
		}
	}
	if o.expect == nil {
		return nil
	}
	if len(o.expect) == 0 { // as from an unset variable in a script
		return render.Usagef("--expect requires a status").WithHint(httpcatch.SyntaxHint)
	}
	o.rules.Expect, err = httpcatch.Parse(&nodev1.Catch{Statuses: o.expect})
	if err != nil {
		return render.Usagef("--expect: %v", err).WithHint(httpcatch.SyntaxHint)
	}
	return nil
}

// stdinName stands for standard input in place of a file.
const stdinName = "-"

// entryName matches the name of one request in a file, as the report shows it.
var entryName = lazyregexp.New(`^(.+)#([1-9]\d{0,8})$`)

// load returns the requests that an ID or the name of a file stands for. The caller must call closeFile after using them.
func (o *replayOptions) load(
	a *cli.App, h *inspector.History, name string, header capture.Fields,
) (_ []*inspector.Request, closeFile func(), _ error) {
	// An existing file comes first, even if its name looks like FILE#2 or an ID.
	options, closeFile := inspector.FileOptions{Header: header}, func() {}
	if _, err := os.Stat(name); err != nil && entryName.MatchString(name) {
		parts := entryName.FindStringSubmatch(name)
		name = parts[1]
		options.Position, _ = strconv.Atoi(parts[2]) // the pattern has checked it
	}
	switch _, err := os.Stat(name); {
	case err != nil && inspector.IsID(name):
		r, err := h.Load(name, header)
		return []*inspector.Request{r}, closeFile, err
	case errors.Is(err, fs.ErrNotExist) && name != stdinName:
		return nil, closeFile, errs.Errorf(codes.NotFound, "%q is not the ID of a request, nor a file", name).
			WithHint("leave it out for the last request; 'trivet replay --list' shows the IDs")
	case o.curl:
		return nil, closeFile, render.Usagef("--curl requires the ID of a request, not a file")
	}
	in := a.In
	if name != stdinName {
		f, err := os.Open(name)
		if err != nil {
			return nil, closeFile, err
		}
		in, closeFile = f, func() { _ = f.Close() }
	}
	requests, err := loadFile(a, h, in, name, options)
	return requests, closeFile, err
}

// loadFile returns the requests of a HAR file, of which there must be some. It completes options.
func loadFile(a *cli.App, h *inspector.History, in io.Reader, name string, options inspector.FileOptions) ([]*inspector.Request, error) {
	label := name
	if name == stdinName {
		label = "stdin"
	}
	var percent atomic.Int64
	defer a.StartProgress(func() string { return fmt.Sprintf("Reading %s: %d%%", label, percent.Load()) }).Stop()
	current, _ := a.Context() // a replay needs no cluster
	options.Cluster, options.NeedsContent = current.DescribeCluster(), verdict.NeedsContent
	options.OnProgress = func(read, total int64) { percent.Store(100 * read / total) }
	switch requests, count, err := h.LoadFile(in, label, options); {
	case err != nil:
		return nil, err
	case count == 0:
		return nil, fmt.Errorf("%s has no requests", name)
	case options.Position > count:
		return nil, errs.Errorf(codes.NotFound, "%s has only %s", name, stringsx.Count(count, "request"))
	default:
		return requests, nil
	}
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

// selectRequest returns the ID or file in args, or else that of the last request. It skips replays, so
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
		return "", errs.Errorf(codes.NotFound, "no request has been caught or intercepted").
			WithHint("catch one with 'trivet catch WORKLOAD'")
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

func printRequests(ctx context.Context, a *cli.App, requests []*inspector.Request) error {
	for _, r := range requests {
		whole, err := r.Whole()
		if err == nil {
			err = cmp.Or(printRequest(a, whole.Detail), context.Cause(ctx))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func printRequest(a *cli.App, d inspector.Detail) error {
	err := render.Object(a.Printer(), newDetailView(d), func(w io.Writer) error { return writeLines(w, formatExchange(d)) })
	if err == nil && d.Masked && !a.Printer().Format.Structured() {
		a.Printer().Notef("To see the masked values, run 'trivet ui requests'.")
	}
	return err
}

func (o *replayOptions) printCurl(a *cli.App, h *inspector.History, d inspector.Detail, header capture.Fields) error {
	command, err := h.Curl(d.ID, false, o.address, header...)
	if err != nil {
		return err
	}
	return render.Object(a.Printer(), map[string]string{"id": d.ID, "curl": command}, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, command)
		if strings.Contains(command, inspector.UnknownAddress) {
			a.Printer().Notef("No session or intercept says where your build runs. Replace PORT, or add --to PORT.")
		}
		if d.Masked {
			a.Printer().Notef("To see the masked values, run 'trivet ui requests'.")
		}
		return err
	})
}
