//go:build linux

package nodestream

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Modules connects one node's module stream to the FSM. An assignment is committed before it is
// sent, and a report that arrives too late to count is ignored.
type Modules struct {
	Core     Core
	Registry *presence.Registry
	Stopping <-chan struct{}
	// Node is the node's name, and Identity the caller that reports for it.
	Node, Identity string
	// Pong is as in [Stream].
	Pong func() error
}

// Serve runs a [Stream], during which rollouts count the node as present. It calls send with the
// current state, and with later ones in which the node's modules may have changed.
func (m Modules) Serve(ctx context.Context, send func(*fsm.Root) error, receive func() error) error {
	defer Attach(ctx, m.Registry, actors.ModuleStreamID(m.Node))()
	return Stream{
		Core: m.Core, Stopping: m.Stopping, Node: m.Node, Receive: receive, Pong: m.Pong,
		Affects: func(_ *fsm.Root, e fsm.Event) bool { return m.isAffectedBy(e) },
		Update: func(batch fsm.Batch) error {
			if !batch.Resync && !slices.ContainsFunc(batch.Events, m.isAffectedBy) {
				return nil
			}
			if err := send(batch.Root); err != nil {
				return err
			}
			return m.proposeAssignments(ctx, batch.Root)
		},
	}.Run(ctx)
}

func (m Modules) isAffectedBy(e fsm.Event) bool {
	switch row := cmp.Or(e.New, e.Old).(type) {
	case *commandv1.InstanceRow:
		return row.GetNode() == m.Node
	case *commandv1.PreflightRow:
		return row.GetNode() == m.Node
	case *commandv1.NodeRow:
		return row.GetName() == m.Node
	case *commandv1.QuestionRow:
		return slices.Contains(row.GetNodes(), m.Node) // a question never leaves a node
	}
	return e.Table == fsm.TableModules || e.Table == fsm.TableRollouts
}

// proposeAssignments reconciles the node with each module's desired state. This
// covers late joiners, retries, undeploys and reverts; a new version is assigned by
// the rollout's actor.
func (m Modules) proposeAssignments(ctx context.Context, root *fsm.Root) error {
	if _, ok := root.Node(m.Node); !ok {
		return nil // the node has not registered yet
	}
	for row := range root.Modules {
		digest, due := root.PendingAssignment(row.GetName(), m.Node)
		if !due {
			continue
		}
		op := &commandv1.AssignInstances{
			Module: row.GetName(), Generation: row.GetGeneration(), Digest: digest, Scope: row.GetScope(), Nodes: []string{m.Node},
		}
		_, err := m.Core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: op}})
		switch errs.Code(err) {
		case codes.OK:
		case codes.Aborted, codes.FailedPrecondition, codes.NotFound:
			// The desired state has changed, which triggers another pass.
		default:
			return err
		}
	}
	return nil
}

// ReportResult records the outcome of an assignment.
func (m Modules) ReportResult(ctx context.Context, r *nodev1.ModuleResult) error {
	state := deployer.ModuleInstanceState_SUCCEEDED
	if r.GetProblem() != "" {
		state = deployer.ModuleInstanceState_FAILED
	}
	return m.report(ctx, &commandv1.Command{Op: &commandv1.Command_ReportInstance{ReportInstance: &commandv1.ReportInstance{
		Module: r.GetModule(), Node: m.Node, Generation: r.GetGeneration(), State: state, Message: r.GetProblem(),
	}}})
}

// ReportPreflight records the outcome of a pre-flight check.
func (m Modules) ReportPreflight(ctx context.Context, r *nodev1.PreflightResult) error {
	op := &commandv1.ReportPreflight{Rollout: r.GetRollout(), Node: m.Node, Problem: r.GetProblem()}
	return m.report(ctx, &commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: op}})
}

// ReportCounts records the answer to a rollout's request for counts.
func (m Modules) ReportCounts(ctx context.Context, r *nodev1.ModuleCounts) error {
	return m.report(ctx, &commandv1.Command{Op: &commandv1.Command_ReportCounts{ReportCounts: &commandv1.ReportCounts{
		Module: r.GetModule(), Node: m.Node, Generation: r.GetGeneration(), Round: r.GetRound(),
		Counts: r.GetCounts(), PreviousDigest: r.GetPreviousDigest(), Previous: r.GetPrevious(),
	}}})
}

func (m Modules) report(ctx context.Context, cmd *commandv1.Command) error {
	_, err := m.Core.Propose(ctx, m.Identity, nil, cmd)
	switch errs.Code(err) {
	case codes.Aborted, codes.NotFound, codes.InvalidArgument:
		return nil // the assignment or rollout is no longer current
	}
	return err
}
