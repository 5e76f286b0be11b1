package debug

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/rpc/debugmd"
	"trivet/internal/rpc/listing"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/proto/metropolis/logentry"
)

// logView is the output form of a log entry.
type logView struct {
	DN       string     `json:"dn"`
	Time     *time.Time `json:"time,omitempty"`
	Severity string     `json:"severity,omitempty"`
	Location string     `json:"location,omitempty"`
	Lines    []string   `json:"lines"`
	// OriginalLength is the length in bytes of a raw line that was truncated.
	OriginalLength int64 `json:"originalLength,omitempty"`
}

// rawTimeLayout is that of "kubectl logs --timestamps".
const rawTimeLayout = "2006-01-02T15:04:05.000000000Z07:00"

// viewLog converts e. hasTimestamps is described by [debugmd.Timestamps].
func viewLog(e *logentry.LogEntry, hasTimestamps bool) logView {
	if l := e.GetLeveled(); l != nil {
		return logView{
			DN: e.GetDn(), Time: render.OptionalTime(l.GetTimestamp()), Severity: strings.ToLower(l.GetSeverity().String()),
			Location: l.GetLocation(), Lines: l.GetLines(),
		}
	}
	raw := e.GetRaw()
	v := logView{DN: e.GetDn(), Lines: []string{raw.GetData()}}
	if hasTimestamps {
		var stamp string
		stamp, v.Lines[0], _ = strings.Cut(raw.GetData(), " ")
		if at, err := time.Parse(time.RFC3339Nano, stamp); err == nil {
			v.Time = &at
		}
	}
	if missing := raw.GetOriginalLength() - int64(len(raw.GetData())); missing > 0 {
		v.OriginalLength = int64(len(v.Lines[0])) + missing
	}
	return v
}

// writeText prints the entry in the format of the Metropolis tools.
func (v logView) writeText(w io.Writer) error {
	head := "R "
	if v.Time != nil && v.Severity == "" {
		head += v.Time.Format(rawTimeLayout) + " "
	} else if v.Time != nil {
		head = fmt.Sprintf("%s%s %s] ", strings.ToUpper(v.Severity[:1]), v.Time.Local().Format("0102 15:04:05.000000"), v.Location)
	}
	for _, line := range v.Lines {
		if v.OriginalLength > 0 {
			line += fmt.Sprintf("... (truncated from %d bytes)", v.OriginalLength)
		}
		// Tabs indent stack traces and separate fields, and cannot harm a terminal.
		fields := strings.Split(head+line, "\t")
		for i, field := range fields {
			fields[i] = render.Clean(field)
		}
		if _, err := fmt.Fprintf(w, "%-32s %s\n", render.Clean(v.DN), strings.Join(fields, "\t")); err != nil {
			return err
		}
	}
	return nil
}

// A logQuery selects the last tail entries at or below source, or all if tail is negative.
type logQuery struct {
	source string
	tail   int64
	follow bool
}

func (q logQuery) read(ctx context.Context, api debugsvc.NodeDebugServiceClient, visit func(logView) error) error {
	req := &debugapi.GetLogsRequest{
		Dn:          q.source,
		BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL,
		StreamMode:  debugapi.GetLogsRequest_STREAM_DISABLE,
	}
	req.Filters = []*logentry.LogFilter{{Filter: &logentry.LogFilter_WithChildren_{WithChildren: &logentry.LogFilter_WithChildren{}}}}
	switch {
	case q.tail == 0:
		req.BacklogMode = debugapi.GetLogsRequest_BACKLOG_DISABLE
	case q.tail > 0:
		req.BacklogMode, req.BacklogCount = debugapi.GetLogsRequest_BACKLOG_COUNT, q.tail
	}
	if q.follow {
		req.StreamMode = debugapi.GetLogsRequest_STREAM_UNBUFFERED
	}
	stream, err := api.GetLogs(metadata.AppendToOutgoingContext(ctx, debugmd.Timestamps, "true"), req)
	if err != nil {
		return err
	}
	header, _ := stream.Header() // Recv returns the error too
	hasTimestamps := len(header.Get(debugmd.Timestamps)) > 0
	return listing.ForEachMessage(stream, func(m *debugapi.GetLogsResponse) error {
		for _, e := range append(m.GetBacklogEntries(), m.GetStreamEntries()...) {
			if err := visit(viewLog(e, hasTimestamps)); err != nil {
				return err
			}
		}
		return nil
	})
}

// listSources returns the sources of the entries, each cut by [shortenSource].
func (q logQuery) listSources(ctx context.Context, api debugsvc.NodeDebugServiceClient, wanted string) ([]string, error) {
	sources := make(map[string]bool)
	err := q.read(ctx, api, func(v logView) error {
		sources[shortenSource(v.DN, wanted)] = true
		return nil
	})
	return slices.Sorted(maps.Keys(sources)), err
}

// shortenSource cuts source after the first name that differs from wanted, but keeps two names.
// A mistyped pod is thus answered with the pods of its namespace.
func shortenSource(source, wanted string) string {
	names := strings.Split(source, ".")
	for n := 2; n < len(names); n++ {
		if prefix := strings.Join(names[:n], "."); !strings.HasPrefix(wanted, prefix+".") {
			return prefix
		}
	}
	return source
}

// checkSource returns an error if the source has no entries, which the Metropolis API does not report.
func (q logQuery) checkSource(ctx context.Context, api debugsvc.NodeDebugServiceClient, out *render.Printer) error {
	if q.source == "" {
		return nil
	}
	if found, err := (logQuery{source: q.source, tail: 1}).listSources(ctx, api, q.source); err != nil || len(found) > 0 {
		return err
	}
	sources, err := logQuery{tail: -1}.listSources(ctx, api, q.source)
	if err != nil {
		return err
	}
	known := cmp.Or(strings.Join(sources, ", "), "none")
	parent, _, _ := strings.Cut(q.source, ".")
	// A process or container that has been silent so far may still write something.
	if q.follow && slices.ContainsFunc(sources, func(s string) bool { return strings.HasPrefix(s, parent+".") }) {
		out.Notef("Waiting for the first entry of %s. The node's sources so far: %s", q.source, known)
		return nil
	}
	hint := "a node has the logs of its own pods only, and only if debug.containerLogs is set; for others, use kubectl logs"
	if parent == "journal" {
		hint = "a node reads only the systemd units of the kubelet and the container runtime, which may log to files instead"
	}
	return errs.Errorf(codes.NotFound, "the node has no log entries from %q; its sources are: %s", q.source, known).WithHint("%s", hint)
}

func newLogsCmd(t *debugTarget) *cobra.Command {
	var q logQuery
	cmd := &cobra.Command{
		Use:   "logs [SOURCE]",
		Short: "Print the logs of a node's kernel, kubelet, containers and trivet",
		Long: `SOURCE is a dot-separated name, which also selects all names below it. Without
SOURCE, all logs are printed. The sources are:

  root.PROCESS                         trivet's own processes
  root.kernel                          The kernel
  journal.UNIT                         The kubelet and the container runtime
  containers.NAMESPACE.POD.CONTAINER   Containers, if the node collects their logs

To read a pod's log, use "kubectl logs".`,
		Example: `  trivet debug logs --tail 100 -f
  trivet debug logs root.kernel --node node-1
  trivet debug logs journal.kubelet --node node-1 -f
  trivet debug logs containers.shop --node node-1`,
		Args:    cli.OptionalArg,
		PreRunE: func(cmd *cobra.Command, _ []string) error { return t.a.RequireStreamingFormat(cmd) },
		RunE: t.withService(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error {
			q.source = strings.Join(args, "")
			if q.follow {
				if err := q.checkSource(ctx, api, t.a.Printer()); err != nil {
					return err
				}
			}
			printed := false
			err := q.read(ctx, api, func(v logView) error {
				printed = true
				return render.Object(t.a.Printer(), v, v.writeText)
			})
			if err != nil || printed {
				return err
			}
			return q.checkSource(ctx, api, t.a.Printer())
		}),
	}
	f := cmd.Flags()
	f.BoolVarP(&q.follow, "follow", "f", false, "Stream new entries until interrupted")
	f.Int64Var(&q.tail, "tail", -1, "Print only the last `n` entries, or all if negative")
	return cmd
}
