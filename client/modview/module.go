package modview

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	modulev1 "trivet/proto/trivet/module/v1"
)

// Module is the printed form of a module in the cluster.
type Module struct {
	Name  string `json:"name"`
	State string `json:"state"`
	// Version is only known to [List]. NextVersion is that of a rollout in progress.
	Version     string     `json:"version,omitempty"`
	NextVersion string     `json:"nextVersion,omitempty"`
	Digest      string     `json:"digest"`
	Rollout     string     `json:"rollout,omitempty"`
	Nodes       []Instance `json:"nodes"`
}

// Instance is the state of a module on one node.
type Instance struct {
	Node    string `json:"node"`
	State   string `json:"state"`
	Message string `json:"message,omitempty"`
	// Table is the PostgreSQL table to which a stock Tricorder agent writes.
	Table string `json:"table,omitempty"`
}

// Node states in the output: the values of [modulev1.InstanceState], plus absent.
const (
	Pending  = "pending"
	Starting = "starting"
	Running  = "running"
	Stopping = "stopping"
	Failed   = "failed"
	Skipped  = "skipped"
	Absent   = "absent"
)

// NewModule returns the view of m, without versions.
func NewModule(m *modulev1.Module) Module {
	v := Module{Name: m.GetName(), Digest: m.GetDigest(), State: "undeployed", Rollout: DescribeRollout(m.GetRollout()), Nodes: []Instance{}}
	switch {
	case InProgress(m.GetRollout()):
		v.State = "deploying"
	case m.GetDeployed():
		v.State = "deployed"
	}
	for _, i := range m.GetInstances() {
		state := strings.ToLower(strings.TrimPrefix(i.GetState().String(), "INSTANCE_STATE_"))
		if i.GetAbsent() {
			state = Absent
		}
		v.Nodes = append(v.Nodes, Instance{i.GetNode(), state, i.GetMessage(), i.GetTable()})
	}
	return v
}

// NodesIn returns the nodes that are in one of the given states.
func (v Module) NodesIn(states ...string) []Instance {
	return slices.DeleteFunc(slices.Clone(v.Nodes), func(n Instance) bool { return !slices.Contains(states, n.State) })
}

// InProgress reports whether r, which may be nil, has not ended.
func InProgress(r *modulev1.Rollout) bool { return r != nil && r.GetEndTime() == nil }

// RolloutState returns the state of r in lowercase words.
func RolloutState(r *modulev1.Rollout) string {
	return strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(r.GetState().String(), "ROLLOUT_STATE_")), "_", " ")
}

// DescribeRollout returns a one-line summary of r, or "" if r is nil.
func DescribeRollout(r *modulev1.Rollout) string {
	if r == nil {
		return ""
	}
	state := RolloutState(r)
	message, _, _ := strings.Cut(r.GetMessage(), "\n")
	if !InProgress(r) {
		return strings.TrimSuffix(state+": "+message, ": ")
	}
	p := r.GetProgress()
	text := fmt.Sprintf("%s, wave %d of %d: %d of %d nodes updated, %d failed",
		state, r.GetWave(), len(r.GetWaves()), p.GetSucceeded(), p.GetWaveSize(), p.GetFailed())
	if r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_PREFLIGHT {
		text = fmt.Sprintf("pre-flight: %d of %d nodes checked", p.GetChecked(), p.GetNodes())
	}
	if p.GetAbsent() > 0 {
		text += fmt.Sprintf(", %d absent", p.GetAbsent())
	}
	// After the first wave, a running rollout's message only repeats the counts.
	if message != "" && (r.GetWave() == 1 || r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_PAUSED) {
		text += " (" + message + ")"
	}
	return text
}

// List adds the versions of the bundles to their modules.
func List(res *modulev1.ListResponse) []Module {
	versions := make(map[string]string)
	for _, b := range res.GetBundles() {
		versions[b.GetDigest()] = b.GetVersion()
	}
	views := make([]Module, len(res.GetModules()))
	for i, m := range res.GetModules() {
		v := NewModule(m)
		v.Version = versions[v.Digest]
		if InProgress(m.GetRollout()) {
			v.NextVersion = versions[m.GetRollout().GetDigest()]
		}
		views[i] = v
	}
	return views
}

// NewRollback returns the request that deploys the previous version of m to the same
// nodes. It names the digest, so it is safe to retry on another server.
func NewRollback(m *modulev1.Module) (*modulev1.DeployRequest, error) {
	switch {
	case InProgress(m.GetRollout()):
		return nil, errs.Errorf(codes.FailedPrecondition, "module %s has a rollout in progress", m.GetName())
	case !m.GetDeployed():
		return nil, errs.Errorf(codes.FailedPrecondition, "module %s is not deployed", m.GetName())
	case m.GetPreviousDigest() == "":
		return nil, errs.Errorf(codes.FailedPrecondition, "module %s has no previous version", m.GetName()).
			WithHint("stop it with: trivet module delete %s", m.GetName())
	}
	return &modulev1.DeployRequest{Name: m.GetName(), Digest: m.GetPreviousDigest(), Selector: m.GetSelector()}, nil
}
