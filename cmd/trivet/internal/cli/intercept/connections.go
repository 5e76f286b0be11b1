package intercept

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/retry"
	"trivet/local/session/localapi"
)

const (
	// socketTimeout limits one exchange with an intercept process.
	socketTimeout = 2 * time.Second
	// rateWindow is the interval over which throughput is measured.
	rateWindow = 500 * time.Millisecond
)

// connectionView is the output form of an intercepted connection.
type connectionView struct {
	Intercept  string    `json:"intercept"`
	Pid        int       `json:"pid"`
	Connection uint64    `json:"connection"`
	Protocol   string    `json:"protocol"`
	From       string    `json:"from"`
	To         string    `json:"to"`
	Route      string    `json:"route"`
	BeganAt    time.Time `json:"beganAt"`
	BytesIn    uint64    `json:"bytesIn"`
	BytesOut   uint64    `json:"bytesOut"`
	// BytesPerSecond is the throughput in both directions during rateWindow.
	BytesPerSecond uint64  `json:"bytesPerSecond"`
	Resumes        int     `json:"resumes"`
	StalledMs      float64 `json:"stalledMs"`
}

func viewConnection(c client.Connection) connectionView {
	return connectionView{
		Intercept: c.Intercept, Pid: os.Getpid(), Connection: c.ID, Protocol: c.Protocol.String(), From: c.From.String(), To: c.To.String(),
		Route: c.Route, BeganAt: c.Started.UTC(), BytesIn: c.BytesIn, BytesOut: c.BytesOut, Resumes: c.Resumes,
		StalledMs: float64(c.Stalled.Microseconds()) / 1000,
	}
}

var connectionsMethod = localapi.Method[struct{}, []connectionView]("/connections")

// serveConnections makes the session's connections visible to "trivet intercept connections".
func serveConnections(mux *http.ServeMux, s *client.Session) {
	connectionsMethod.Handle(mux, func(context.Context, struct{}) ([]connectionView, error) {
		return render.Map(s.Connections(), viewConnection), nil
	})
}

// listConnections queries every local intercept process.
func listConnections(ctx context.Context, a *cli.App) ([]connectionView, error) {
	dir, err := a.StateDir()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, socketTimeout)
	defer cancel()
	replies, err := connectionsMethod.CallAll(ctx, dir, struct{}{})
	all := []connectionView{}
	for _, r := range replies {
		all, err = append(all, r.Value...), errors.Join(err, r.Err)
	}
	return all, err
}

func newConnectionsCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "connections",
		Short: "List the intercepted connections open on this machine",
		Long: `List the intercepted connections open on this machine.

ROUTE is "direct" for a connection straight from the node and "relay" for one
that passes through a server. It is empty while a connection is switching routes.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			before, err := listConnections(cmd.Context(), a)
			if err != nil {
				return err
			}
			if len(before) > 0 && retry.Sleep(cmd.Context(), rateWindow) != nil {
				return cli.ErrInterrupted
			}
			rows, err := listConnections(cmd.Context(), a)
			if err != nil {
				return err
			}
			computeRates(before, rows)
			return render.List(a.Printer(), rows, 0, "connections", []render.Column[connectionView]{
				{Name: "INTERCEPT", Value: func(c connectionView) string { return c.Intercept }},
				{Name: "SOURCE", Value: func(c connectionView) string { return c.From }},
				{Name: "ROUTE", Value: func(c connectionView) string { return c.Route }},
				{Name: "AGE", Value: func(c connectionView) string { return a.Age(&c.BeganAt) }},
				{Name: "IN", Value: func(c connectionView) string { return render.Bytes(c.BytesIn) }},
				{Name: "OUT", Value: func(c connectionView) string { return render.Bytes(c.BytesOut) }},
				{Name: "RATE", Value: func(c connectionView) string { return render.Bytes(c.BytesPerSecond) + "/s" }},
				{Name: "RESUMES", Value: func(c connectionView) string { return strconv.Itoa(c.Resumes) }},
				{Name: "STALLED", Value: func(c connectionView) string { return fmt.Sprintf("%.0f ms", c.StalledMs) }},
				{Name: "TARGET", Wide: true, Value: func(c connectionView) string { return c.To }},
				{Name: "PID", Wide: true, Value: func(c connectionView) string { return strconv.Itoa(c.Pid) }},
			})
		},
	}
}

// computeRates sets the throughput of each connection in now from an earlier
// sample.
func computeRates(before, now []connectionView) {
	type key struct {
		pid int
		id  uint64
	}
	old := make(map[key]uint64, len(before))
	for _, c := range before {
		old[key{c.Pid, c.Connection}] = c.BytesIn + c.BytesOut
	}
	for i, c := range now {
		moved := c.BytesIn + c.BytesOut
		if was, ok := old[key{c.Pid, c.Connection}]; ok && moved > was {
			now[i].BytesPerSecond = uint64(float64(moved-was) / rateWindow.Seconds())
		}
	}
}
