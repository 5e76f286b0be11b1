// Package process implements the "trivet process" command.
package process

import (
	"errors"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	processv1 "trivet/proto/trivet/process/v1"
	"trivet/proto/trivet/process/v1/processsvc"
)

// processView is the output form of a container process.
type processView struct {
	Node        string    `json:"node"`
	Pod         string    `json:"pod"`
	Container   string    `json:"container"`
	PID         int32     `json:"pid"`
	StartedAt   time.Time `json:"startedAt"`
	ContainerID string    `json:"containerId"`
	PodUID      string    `json:"podUid"`
}

func viewProcesses(r *processv1.ListResponse) (out []processView) {
	for _, c := range r.GetContainers() {
		for _, p := range c.GetProcList() {
			out = append(out, processView{
				Node: r.GetNode(), Pod: c.GetContainer().GetPodName(), Container: c.GetContainer().GetName(), PID: p.GetId(),
				StartedAt: time.UnixMilli(p.GetCreateTime()).UTC(), ContainerID: c.GetContainer().GetId(), PodUID: c.GetContainer().GetPodUid(),
			})
		}
	}
	return out
}

// NewCommand returns the "trivet process" command.
func NewCommand(a *cli.App) *cobra.Command {
	var node string
	list := &cobra.Command{
		Use:   "list",
		Short: "List the processes running in containers",
		Long: `List the processes running in containers.

If some nodes fail to report, the remaining processes are listed and the exit
code is 1.

Requires the operator or viewer role.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx, cancel := a.Timeout(cmd.Context())
			defer cancel()
			pool, err := a.Dial(ctx)
			if err != nil {
				return err
			}
			defer pool.Close()
			stream, err := processsvc.NewProcessesClient(pool).List(ctx, &processv1.ListRequest{Node: node})
			if err != nil {
				return err
			}
			all := []processView{}
			for {
				r, err := stream.Recv()
				if errors.Is(err, io.EOF) {
					break
				}
				if err != nil {
					return err
				}
				if r.GetProblem() != "" {
					a.Printer().Notef("%s", r.GetProblem())
				}
				all = append(all, viewProcesses(r)...)
			}
			return render.List(a.Printer(), all, 0, "processes", []render.Column[processView]{
				{Name: "NODE", Value: func(v processView) string { return v.Node }},
				{Name: "POD", Value: func(v processView) string { return v.Pod }},
				{Name: "CONTAINER", Value: func(v processView) string { return v.Container }},
				{Name: "PID", Value: func(v processView) string { return strconv.Itoa(int(v.PID)) }},
				{Name: "AGE", Value: func(v processView) string { return a.Age(&v.StartedAt) }},
				{Name: "ID", Wide: true, Value: func(v processView) string { return v.ContainerID }},
			})
		},
	}
	list.Flags().StringVar(&node, "node", "", "List only the processes on this `node`")
	cmd := cli.Group(&cobra.Command{Use: "process", Short: "Inspect container processes"})
	cmd.AddCommand(list)
	return cmd
}
