package debug

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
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

func viewLog(e *logentry.LogEntry) logView {
	if l := e.GetLeveled(); l != nil {
		return logView{
			DN: e.GetDn(), Time: render.OptionalTime(l.GetTimestamp()), Severity: strings.ToLower(l.GetSeverity().String()),
			Location: l.GetLocation(), Lines: l.GetLines(),
		}
	}
	raw := e.GetRaw()
	v := logView{DN: e.GetDn(), Lines: []string{raw.GetData()}}
	if raw.GetOriginalLength() > int64(len(raw.GetData())) {
		v.OriginalLength = raw.GetOriginalLength()
	}
	return v
}

// writeText prints the entry in the format of the Metropolis tools.
func (v logView) writeText(w io.Writer) error {
	head := "R "
	if v.Time != nil {
		head = fmt.Sprintf("%s%s %s] ", strings.ToUpper(v.Severity[:1]), v.Time.Local().Format("0102 15:04:05.000000"), v.Location)
	}
	for _, line := range v.Lines {
		if v.OriginalLength > 0 {
			line += "..."
		}
		if _, err := fmt.Fprintf(w, "%-32s %s\n", render.Clean(v.DN), render.Clean(head+line)); err != nil {
			return err
		}
	}
	return nil
}

func newLogsCmd(t *debugTarget) *cobra.Command {
	var follow bool
	var tail int64
	cmd := &cobra.Command{
		Use:   "logs [SOURCE]",
		Short: "Print the logs of a node and its containers",
		Long: `Print the logs of a node and its containers.

SOURCE is a dot-separated name, and includes the names below it. The node's own
processes log under "root", and containers under "containers.NAMESPACE.POD.CONTAINER".
Without SOURCE, all logs are printed.`,
		Example: `  trivet debug logs --tail 100 -f
  trivet debug logs root.traffic --node node-1
  trivet debug logs containers.shop --node node-1`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			return cli.OneArg("a SOURCE")(cmd, args)
		},
		PreRunE: func(cmd *cobra.Command, _ []string) error { return t.a.RequireStreamingFormat(cmd) },
		RunE: t.withService(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error {
			req := &debugapi.GetLogsRequest{BacklogMode: debugapi.GetLogsRequest_BACKLOG_ALL, StreamMode: debugapi.GetLogsRequest_STREAM_DISABLE}
			if len(args) == 1 {
				req.Dn = args[0]
			}
			req.Filters = []*logentry.LogFilter{{Filter: &logentry.LogFilter_WithChildren_{WithChildren: &logentry.LogFilter_WithChildren{}}}}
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
			return listing.ForEachMessage(stream, func(m *debugapi.GetLogsResponse) error {
				for _, e := range append(m.GetBacklogEntries(), m.GetStreamEntries()...) {
					v := viewLog(e)
					if err := render.Object(t.a.Printer(), v, v.writeText); err != nil {
						return err
					}
				}
				return nil
			})
		}),
	}
	f := cmd.Flags()
	f.BoolVarP(&follow, "follow", "f", false, "Stream new entries until interrupted")
	f.Int64Var(&tail, "tail", -1, "Print only the last `n` entries, or all if negative")
	return cmd
}
