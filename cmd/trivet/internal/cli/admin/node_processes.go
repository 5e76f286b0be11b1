package admin

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	"trivet/proto/tricorder/deployer"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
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
	QOSClass    string    `json:"qosClass,omitempty"`
}

func viewProcesses(r *processv1.ListResponse) (out []processView) {
	for _, c := range r.GetContainers() {
		for _, p := range c.GetProcList() {
			out = append(out, processView{
				Node: r.GetNode(), Pod: c.GetContainer().GetPodName(), Container: c.GetContainer().GetName(), PID: p.GetId(),
				StartedAt: time.UnixMilli(p.GetCreateTime()).UTC(), ContainerID: c.GetContainer().GetId(), PodUID: c.GetContainer().GetPodUid(),
				QOSClass: c.GetContainer().GetQosClass(),
			})
		}
	}
	return out
}

func newProcessesCommand(a *cli.App) *cobra.Command {
	var node string
	cmd := &cobra.Command{
		Use:   "processes",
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
			return listProcesses(ctx, a, pool, node)
		},
	}
	cmd.Flags().StringVar(&node, "node", "", "List only the processes on this `node`")
	return cmd
}

// listProcesses prints the processes on node, or on all nodes if it is empty.
func listProcesses(ctx context.Context, a *cli.App, pool *client.Pool, node string) error {
	var responses []*processv1.ListResponse
	err := pool.Do(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		responses = nil
		stream, err := processsvc.NewProcessesClient(conn).List(ctx, &processv1.ListRequest{Node: node})
		if err != nil {
			return err
		}
		return listing.ForEachMessage(stream, func(r *processv1.ListResponse) error {
			responses = append(responses, r)
			return nil
		})
	})
	if err != nil {
		return err
	}
	var processes []processView
	var failed []string
	for _, r := range responses {
		processes = append(processes, viewProcesses(r)...)
		if r.GetProblem() != "" {
			a.Printer().Notef("Warning: %s", r.GetProblem())
			if r.GetNode() != "" {
				failed = append(failed, r.GetNode())
			}
		}
	}
	if err := render.List(a.Printer(), processes, 0, "processes", processColumns(a)); err != nil {
		return err
	}
	if node == "" {
		nodes, _, err := listing.Nodes(ctx, operatorsvc.NewOperatorClient(pool))
		if err != nil {
			return fmt.Errorf("check for missing nodes: %w", err)
		}
		failed = append(failed, missingNodes(a, nodes, responses)...)
	}
	if len(failed) > 0 {
		return render.PartialFailuref("process list is incomplete for nodes: %s", strings.Join(failed, ", "))
	}
	return nil
}

// missingNodes returns the nodes that an outage kept from responding. A dead
// server is not a failure in itself, because its nodes reconnect to the other servers.
func missingNodes(a *cli.App, nodes []*operatorv1.Node, responses []*processv1.ListResponse) []string {
	responded := make(map[string]bool)
	for _, r := range responses {
		responded[r.GetNode()] = true
	}
	serverDown := responded[""] // a response without a node reports an unreachable server
	var missing []string
	for _, n := range nodes {
		switch {
		case responded[n.GetName()], n.GetStockAgent().GetState() == deployer.AgentState_TERMINATED:
		case serverDown || !n.GetConnected():
			missing = append(missing, n.GetName())
		default:
			a.Printer().Notef("Warning: node %s does not report processes", n.GetName())
		}
	}
	return missing
}

func processColumns(a *cli.App) []render.Column[processView] {
	return []render.Column[processView]{
		{Name: "NODE", Value: func(v processView) string { return v.Node }},
		{Name: "POD", Value: func(v processView) string { return v.Pod }},
		{Name: "CONTAINER", Value: func(v processView) string { return v.Container }},
		{Name: "PID", Value: func(v processView) string { return strconv.Itoa(int(v.PID)) }},
		{Name: "AGE", Value: func(v processView) string { return a.Age(&v.StartedAt) }},
		{Name: "QOS", Wide: true, Value: func(v processView) string { return v.QOSClass }},
		{Name: "ID", Wide: true, Value: func(v processView) string { return v.ContainerID }},
	}
}
