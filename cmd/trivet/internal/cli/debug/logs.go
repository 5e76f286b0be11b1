package debug

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/config"
	"trivet/internal/render"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/proto/metropolis/logentry"
)

// severities are the names of the --min-severity flag, least severe first.
var severities = []string{"info", "warning", "error", "fatal"}

// logView is an entry of a node's log.
type logView struct {
	DN       string     `json:"dn"`
	Time     *time.Time `json:"time,omitempty"`
	Severity string     `json:"severity,omitempty"`
	Location string     `json:"location,omitempty"`
	Lines    []string   `json:"lines"`
	// OriginalLength is that of a raw line in bytes, if it was cut.
	OriginalLength int64 `json:"originalLength,omitempty"`
}

func viewLog(e *logentry.LogEntry) logView {
	if l := e.GetLeveled(); l != nil {
		return logView{
			DN: e.GetDn(), Time: cli.OptionalTime(l.GetTimestamp()), Severity: strings.ToLower(l.GetSeverity().String()),
			Location: l.GetLocation(), Lines: l.GetLines(),
		}
	}
	return logView{DN: e.GetDn(), Lines: []string{e.GetRaw().GetData()}, OriginalLength: e.GetRaw().GetOriginalLength()}
}

// text is how tools of the published contract show an entry: one line for each of
// its lines, with severity, time and place if it has them.
func (v logView) text(w io.Writer) error {
	head := "R "
	if v.Time != nil {
		head = fmt.Sprintf("%s%s %s] ", strings.ToUpper(v.Severity[:1]), v.Time.Local().Format("0102 15:04:05.000000"), v.Location)
	}
	for _, line := range v.Lines {
		if _, err := fmt.Fprintf(w, "%-32s %s\n", render.Clean(v.DN), render.Clean(head+line)); err != nil {
			return err
		}
	}
	return nil
}

func newLogsCmd(t *debugTarget) *cobra.Command {
	var follow, recursive bool
	var tail int64
	var least string
	cmd := &cobra.Command{
		Use:   "logs [DN]",
		Short: "Show what was logged on the node",
		Long: `Show what was logged on the node by DN and, with --recursive, by all below it;
without a DN, by everything. The node's own processes are below root, what
containers print is in containers.NAMESPACE.POD.CONTAINER.`,
		Example: `  trivet debug logs --node node-1 --tail 100 --follow
  trivet debug logs --node node-1 root.traffic --recursive --min-severity warning
  trivet debug logs --node node-1 containers.shop --recursive`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			return cli.OneArg("a DN")(cmd, args)
		},
		PreRunE: func(cmd *cobra.Command, _ []string) error { return t.a.RequireStreamingFormat(cmd) },
		RunE: t.with(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error {
			req := &debugapi.GetLogsRequest{BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL, StreamMode: debugapi.GetLogsRequest_STREAM_DISABLE}
			if len(args) == 1 {
				req.Dn = args[0]
			}
			if recursive || req.Dn == "" {
				req.Filters = append(req.Filters, &logentry.LogFilter{
					Filter: &logentry.LogFilter_WithChildren_{WithChildren: &logentry.LogFilter_WithChildren{}},
				})
			}
			if least != "" {
				f, err := leastSeverity(least)
				if err != nil {
					return err
				}
				req.Filters = append(req.Filters, f)
			}
			switch {
			case tail == 0:
				req.BacklogMode = debugapi.GetLogsRequest_BACKLOG_DISABLE
			case tail > 0:
				req.BacklogMode, req.BacklogCount = debugapi.GetLogsRequest_BACKLOG_COUNT, tail
			}
			if follow {
				req.StreamMode = debugapi.GetLogsRequest_STREAM_UNBUFFERED
			}
			stream, err := api.GetLogs(ctx, req)
			if err != nil {
				return err
			}
			return cli.ForEachMessage(stream, func(m *debugapi.GetLogsResponse) error {
				for _, e := range append(m.GetBacklogEntries(), m.GetStreamEntries()...) {
					v := viewLog(e)
					if err := render.Object(t.a.Printer(), v, v.text); err != nil {
						return err
					}
				}
				return nil
			})
		}),
	}
	f := cmd.Flags()
	f.BoolVarP(&follow, "follow", "f", false, "go on with what is logged from now on, until interrupted")
	f.BoolVarP(&recursive, "recursive", "r", false, "of everything below DN too")
	f.Int64Var(&tail, "tail", -1, "begin with the newest `n` entries; -1: with all that are there")
	f.StringVar(&least, "min-severity", "", "only what is as severe as this `severity`: "+strings.Join(severities, ", "))
	cli.CompleteFlag(cmd, "min-severity", cli.CompleteValues(severities...))
	return cmd
}

// leastSeverity makes the filter for the name of a severity.
func leastSeverity(name string) (*logentry.LogFilter, error) {
	for i, s := range severities {
		if strings.EqualFold(s, name) {
			return &logentry.LogFilter{Filter: &logentry.LogFilter_LeveledWithMinimumSeverity_{
				LeveledWithMinimumSeverity: &logentry.LogFilter_LeveledWithMinimumSeverity{
					Minimum: logentry.LeveledLogSeverity_INFO + logentry.LeveledLogSeverity(i),
				},
			}}, nil
		}
	}
	hint := "use " + strings.Join(severities, ", ")
	if near := config.Closest(name, severities); near != "" {
		hint = fmt.Sprintf("did you mean %s? %s", near, hint)
	}
	return nil, cli.Usagef("--min-severity %q is not known", name).WithHint("%s", hint)
}
