//go:build linux

package moduleapi

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/fsm"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

var rolloutStates = map[commandv1.RolloutState]modulev1.RolloutState{
	commandv1.RolloutState_ROLLOUT_STATE_PREFLIGHT:   modulev1.RolloutState_ROLLOUT_STATE_PREFLIGHT,
	commandv1.RolloutState_ROLLOUT_STATE_RUNNING:     modulev1.RolloutState_ROLLOUT_STATE_RUNNING,
	commandv1.RolloutState_ROLLOUT_STATE_PAUSED:      modulev1.RolloutState_ROLLOUT_STATE_PAUSED,
	commandv1.RolloutState_ROLLOUT_STATE_DONE:        modulev1.RolloutState_ROLLOUT_STATE_DONE,
	commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK: modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK,
	commandv1.RolloutState_ROLLOUT_STATE_ABORTED:     modulev1.RolloutState_ROLLOUT_STATE_ABORTED,
}

func rolloutStateFromAPI(state modulev1.RolloutState) commandv1.RolloutState {
	for stored, public := range rolloutStates {
		if public == state {
			return stored
		}
	}
	return commandv1.RolloutState_ROLLOUT_STATE_UNSPECIFIED
}

func bundleToAPI(row *commandv1.BundleRow) *modulev1.Bundle {
	return &modulev1.Bundle{
		Digest:   row.GetDigest(),
		Size:     row.GetSize(),
		Module:   row.GetModule(),
		Version:  row.GetVersion(),
		Signer:   row.GetSigner(),
		PushedBy: row.GetPushedBy(),
		PushTime: timestamp(row.GetPushedAt()),
	}
}

func moduleToAPI(root *fsm.Root, row *commandv1.ModuleRow) *modulev1.Module {
	m := &modulev1.Module{
		Name:     row.GetName(),
		Deployed: row.GetState() == deployer.ModuleState_DEPLOYED,
		Digest:   row.GetDigest(),
		Selector: row.GetSelector(),
		Versions: make(map[string]string),
		Scope:    row.GetScope(),
		EndTime:  timestamp(row.GetEndsAt()),
	}
	if previous := row.GetPreviousDigests(); len(previous) > 0 {
		m.PreviousDigest = previous[0]
	}
	for node := range root.Nodes {
		if i := instanceToAPI(root, row, node); i != nil {
			m.Instances = append(m.Instances, i)
		}
	}
	digests := []string{m.GetDigest(), m.GetPreviousDigest()}
	for _, rollout := range slices.Backward(slices.Collect(root.RolloutsOf(row.GetName()))) {
		digests = append(digests, rollout.GetToDigest())
		if m.Rollout == nil {
			m.Rollout = rolloutToAPI(root, rollout)
		} else {
			m.EarlierRollouts = append(m.EarlierRollouts, rolloutToAPI(root, rollout))
		}
	}
	for _, digest := range digests {
		if bundle, ok := root.Bundle(digest); ok {
			m.Versions[digest] = bundle.GetVersion()
		}
	}
	return m
}

// instanceToAPI returns nil if the module does not concern the node.
func instanceToAPI(root *fsm.Root, m *commandv1.ModuleRow, node *commandv1.NodeRow) *modulev1.Instance {
	i, assigned := root.Instance(m.GetName(), node.GetName())
	_, pending := root.PendingAssignment(m.GetName(), node.GetName())
	deferred := root.IsDeferred(m.GetName(), node.GetName())
	pending = pending || deferred
	if !assigned && !pending {
		if reason := skipReason(root, m, node); reason != "" {
			return &modulev1.Instance{Node: node.GetName(), State: modulev1.InstanceState_INSTANCE_STATE_SKIPPED, Message: reason}
		}
		return nil
	}
	out := &modulev1.Instance{
		Node:       node.GetName(),
		State:      instanceState(i, pending),
		Absent:     node.GetModulesAbsent() || deferred,
		Digest:     i.GetDigest(),
		Message:    i.GetMessage(),
		Attempts:   i.GetAttempts(),
		AssignTime: timestamp(i.GetAssignedAt()),
	}
	if node.GetUpstreamAgent() != nil {
		bundle, _ := root.Bundle(cmp.Or(i.GetDigest(), m.GetDigest()))
		out.Table = bundle.GetUpstreamTable()
	}
	return out
}

// skipReason returns why a node cannot run the newest version that is meant for it, or "".
func skipReason(root *fsm.Root, m *commandv1.ModuleRow, node *commandv1.NodeRow) string {
	if r, ok := root.UnfinishedRollout(m.GetName()); ok {
		return root.SkipReason(r, r.GetToDigest(), node)
	}
	if m.GetState() != deployer.ModuleState_DEPLOYED {
		return ""
	}
	return root.SkipReason(m, m.GetDigest(), node)
}

func instanceState(i *commandv1.InstanceRow, pending bool) modulev1.InstanceState {
	switch {
	case pending || i.GetState() == deployer.ModuleInstanceState_INIT:
		return modulev1.InstanceState_INSTANCE_STATE_PENDING
	case i.GetState() == deployer.ModuleInstanceState_FAILED:
		return modulev1.InstanceState_INSTANCE_STATE_FAILED
	case i.GetDesiredState() == deployer.ModuleState_UNDEPLOYED:
		return modulev1.InstanceState_INSTANCE_STATE_STOPPING
	case i.GetState() == deployer.ModuleInstanceState_SUCCEEDED:
		return modulev1.InstanceState_INSTANCE_STATE_RUNNING
	}
	return modulev1.InstanceState_INSTANCE_STATE_STARTING
}

func rolloutToAPI(root *fsm.Root, row *commandv1.RolloutRow) *modulev1.Rollout {
	r := &modulev1.Rollout{
		Id:              row.GetId(),
		Digest:          row.GetToDigest(),
		State:           rolloutStates[row.GetState()],
		Message:         row.GetMessage(),
		Wave:            row.GetWave() + 1,
		Waves:           wavesToAPI(root, row),
		BakeTime:        durationpb.New(time.Duration(row.GetBakeTime())),
		PreflightErrors: make(map[string]string),
		CreatedBy:       row.GetCreatedBy(),
		CreateTime:      timestamp(row.GetCreatedAt()),
		EndTime:         timestamp(row.GetEndedAt()),
		Rollback:        row.GetRollback(),
		Silent:          row.GetSilent(),
		Scope:           row.GetScope(),
		ModuleEndTime:   timestamp(row.GetEndsAt()),
	}
	for i, counts := range root.WaveCounts(row) {
		if counts.GetNodes() > 0 {
			r.Waves[i].Counts = counts
		}
	}
	for check := range root.PreflightsOf(row) {
		if check.GetProblem() != "" {
			r.PreflightErrors[check.GetNode()] = check.GetProblem()
		}
	}
	if row.GetEndedAt() == 0 {
		p := root.Progress(row)
		r.Progress = &modulev1.Progress{
			Nodes:     uint32(p.Nodes),
			WaveSize:  uint32(p.Wave),
			Assigned:  uint32(p.Assigned),
			Succeeded: uint32(p.Succeeded),
			Failed:    uint32(p.Failed),
			Checked:   uint32(p.Checked),
			Absent:    uint32(p.Absent),
		}
	}
	return r
}

// wavesToAPI divides the nodes among the waves: first the nodes that the rollout has
// reached, then the other nodes in the order in which it will reach them.
func wavesToAPI(root *fsm.Root, row *commandv1.RolloutRow) (waves []*modulev1.Wave) {
	var reached, waiting []string
	for node := range root.Nodes {
		if row.GetEndedAt() != 0 || !root.Participates(row, node) {
			continue
		}
		i, _ := root.Instance(row.GetModule(), node.GetName())
		if fsm.IsReachedBy(row, i) {
			reached = append(reached, node.GetName())
		} else {
			waiting = append(waiting, node.GetName())
		}
	}
	nodes, start := slices.Concat(reached, waiting), 0
	for _, percent := range row.GetWaves() {
		end := (len(nodes)*int(percent) + 99) / 100 // as in [fsm.Root.Progress]
		waves, start = append(waves, &modulev1.Wave{Percent: percent, Nodes: nodes[start:end]}), end
	}
	return waves
}

func questionToAPI(row *commandv1.QuestionRow) *modulev1.Question {
	return &modulev1.Question{
		Id:        row.GetId(),
		Module:    row.GetModule(),
		Params:    row.GetParams(),
		Scope:     row.GetScope(),
		Nodes:     row.GetNodes(),
		CreatedBy: row.GetCreatedBy(),
		EndTime:   timestamp(row.GetEndsAt()),
	}
}

// timestamp converts Unix nanoseconds, mapping zero to nil.
func timestamp(ns int64) *timestamppb.Timestamp {
	if ns == 0 {
		return nil
	}
	return timestamppb.New(time.Unix(0, ns))
}
