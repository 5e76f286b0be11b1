package admin

import (
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/nodeview"
	"trivet/internal/rpc/listing"
	"trivet/internal/timing/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	// confirmTimeout is how long after the grace period a node may take to confirm.
	confirmTimeout = 30 * time.Second
	// reconnectTimeout allows for a node to fail over to another server.
	reconnectTimeout = 10 * time.Second
	drainPoll        = 250 * time.Millisecond
)

func newDrainCommand(a *cli.App) *cobra.Command {
	var grace time.Duration
	drain := func(q cli.Request) error {
		name := q.Args[0]
		if _, err := q.API.DrainNode(q.Ctx, &operatorv1.DrainNodeRequest{Name: name, Grace: durationpb.New(grace)}); err != nil {
			return err
		}
		a.Printer().Notef("draining node %s; open connections have %s to finish", name, grace)
		result, err := awaitDrain(q, name)
		if err != nil {
			return err
		}
		if result.GetForced() {
			a.Warn("connections that outlasted the grace period were reset")
		}
		a.Printer().Notef("node %s drained", name)
		return nil
	}
	cmd := &cobra.Command{
		Use:   "drain NAME",
		Short: "Take a node out of service",
		Long: `New connections to the node's pods go to the application instead of to
intercepts, and the node accepts no new port-forwards or module versions. The
node stays out of service until you run "trivet admin node undrain".

The command waits until the node confirms that its intercepted and forwarded
connections have ended. Interrupting the command does not undo the drain.

Requires the operator role.`,
		Args: cli.OneArg("a node NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithAPITimeout(grace+confirmTimeout, drain)(cmd, args)
		},
	}
	cmd.Flags().DurationVar(&grace, "grace-period", nodeview.DefaultGrace, "Time after which open connections are reset")
	return cmd
}

// awaitDrain polls until the node confirms its drain.
func awaitDrain(q cli.Request, name string) (*operatorv1.NodeDrain, error) {
	const hint = "the drain stays in effect; follow it with `trivet admin node list`"
	for lastSeen := time.Now(); ; {
		nodes, _, err := listing.Nodes(q.Ctx, q.API)
		if err != nil {
			return nil, errs.Errorf(errs.Code(err), "node %s has not confirmed the drain: %w", name, err).WithHint(hint)
		}
		switch i := slices.IndexFunc(nodes, func(n *operatorv1.Node) bool { return n.GetName() == name }); {
		case i < 0 || nodes[i].GetDrain() == nil:
			return nil, errs.Errorf(codes.Aborted, "node %s was undrained or deleted meanwhile", name).
				WithHint("the servers' audit log names the user")
		case nodes[i].GetDrain().GetComplete():
			return nodes[i].GetDrain(), nil
		case nodes[i].GetConnected():
			lastSeen = time.Now()
		case time.Since(lastSeen) > reconnectTimeout:
			return nil, errs.Errorf(codes.FailedPrecondition, "node %s is disconnected and has not confirmed the drain", name).
				WithHint(hint)
		}
		_ = retry.Sleep(q.Ctx, drainPoll) // the next call reports the error
	}
}

func newUndrainCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "undrain NAME",
		Short: "Return a drained node to service",
		Long: `The node's intercepts resume, and its modules are updated in the background.

Requires the operator role.`,
		Args: cli.OneArg("a node NAME"),
		RunE: a.WithAPI(func(q cli.Request) error {
			_, err := q.API.DrainNode(q.Ctx, &operatorv1.DrainNodeRequest{Name: q.Args[0], Undo: true})
			if err == nil {
				a.Printer().Notef("node %s undrained", q.Args[0])
			}
			return err
		}),
	}
}
