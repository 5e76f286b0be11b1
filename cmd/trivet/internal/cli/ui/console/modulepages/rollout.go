package modulepages

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// During a rollout, these states replace [modview.Running] for its nodes.
const updated, waiting = "updated", "waiting"

// stateOrder sorts the nodes that need attention first.
var stateOrder = []string{
	modview.Failed, modview.Absent, modview.Starting, modview.Stopping, modview.Pending,
	updated, modview.Running, waiting, modview.Skipped,
}

// getModule returns the module that the path names.
func getModule(r *console.Request) (*modulev1.Module, error) {
	res, err := modulesvc.NewModulesClient(r.Pool).Get(r.Context(), &modulev1.GetRequest{Name: r.PathValue("name")})
	return res.GetModule(), err
}

// A rolloutView is the data of rollout.html.
type rolloutView struct {
	*modulev1.Module
	State, RolloutState     string
	InProgress, CanRollBack bool
	CanRetry                bool
	Counts                  map[string]int // nodes by state
	Waves                   []waveView     // only while in progress
	All                     []*nodeView    // by name
	Nodes                   console.List[*nodeView]
}

type nodeView struct {
	modview.Instance
	Digest   string
	Wave     int // from 1; 0 if the node is in none
	Attempts uint32
	Assigned *timestamppb.Timestamp
}

type waveView struct {
	Number, Updated int
	Percent         uint32
	State           string
	Nodes           []*nodeView
}

// Version returns the version of a bundle, or else its short digest.
func (v *rolloutView) Version(digest string) string {
	return cmp.Or(v.GetVersions()[digest], v.Shorten(digest))
}

// Label is [modview.NameVersion].
func (v *rolloutView) Label(digest string) string { return modview.NameVersion(v.Module, digest) }

// WaveCounts returns a line for each wave that has counts.
func (v *rolloutView) WaveCounts() (lines []string) {
	for i := range v.GetRollout().GetWaves() {
		if counts := modview.DescribeWave(v.GetRollout(), i); counts != "" {
			lines = append(lines, fmt.Sprintf("Wave %d: %s", i+1, counts))
		}
	}
	return lines
}

// Message returns the rollout's message, unless it holds the counts of an earlier wave.
func (v *rolloutView) Message() string {
	r := v.GetRollout()
	if r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_RUNNING && r.GetWave() > 1 {
		return ""
	}
	return r.GetMessage()
}

// Author names who started the rollout.
func (v *rolloutView) Author() string { return modview.Author(v.GetRollout()) }

// Shorten is [modview.ShortenDigest].
func (*rolloutView) Shorten(digest string) string { return modview.ShortenDigest(digest) }

func loadRollout(r *console.Request) (any, error) {
	r.Title = r.PathValue("name")
	m, err := getModule(r)
	if err != nil {
		return nil, err
	}
	v := newRolloutView(m)
	sorted := slices.SortedStableFunc(slices.Values(v.All), func(a, b *nodeView) int {
		return slices.Index(stateOrder, a.State) - slices.Index(stateOrder, b.State)
	})
	v.Nodes = console.Paginate(r, sorted, func(n *nodeView) string {
		return strings.Join([]string{n.Node, n.State, v.Label(n.Digest), n.Message}, " ")
	})
	return v, nil
}

func newRolloutView(m *modulev1.Module) *rolloutView {
	summary, rollout := modview.NewModule(m), m.GetRollout()
	_, rollbackErr := modview.NewRollback(m, "")
	v := &rolloutView{
		Module:       m,
		State:        summary.State,
		RolloutState: modview.RolloutState(rollout),
		InProgress:   modview.InProgress(rollout),
		CanRollBack:  rollbackErr == nil,
		CanRetry:     len(summary.NodesIn(modview.Failed)) > 0 && summary.State != "undeployed",
		Counts:       make(map[string]int),
	}
	nodes := make(map[string]*nodeView)
	for i, instance := range m.GetInstances() {
		nodes[instance.GetNode()] = &nodeView{
			Instance: summary.Nodes[i], Digest: instance.GetDigest(), Attempts: instance.GetAttempts(), Assigned: instance.GetAssignTime(),
		}
	}
	if v.InProgress {
		for i := range rollout.GetWaves() {
			v.Waves = append(v.Waves, newWaveView(rollout, i, nodes))
		}
	}
	for name, message := range rollout.GetPreflightErrors() {
		nodes[name] = cmp.Or(nodes[name], &nodeView{Instance: modview.Instance{Node: name, State: modview.Failed}})
		nodes[name].Message = cmp.Or(nodes[name].Message, "pre-flight check: "+message)
	}
	for _, name := range slices.Sorted(maps.Keys(nodes)) {
		v.All = append(v.All, nodes[name])
		v.Counts[nodes[name].State]++
	}
	return v
}

// newWaveView describes a wave. It updates the wave's entries in nodes, and adds the nodes that lack the module.
func newWaveView(rollout *modulev1.Rollout, index int, nodes map[string]*nodeView) waveView {
	wave := rollout.GetWaves()[index]
	v := waveView{Number: index + 1, Percent: wave.GetPercent(), State: describeWave(rollout, uint32(index+1))}
	for _, name := range wave.GetNodes() {
		n := cmp.Or(nodes[name], &nodeView{Instance: modview.Instance{Node: name, State: waiting}})
		switch {
		case n.State != modview.Running:
		case n.Digest == rollout.GetDigest():
			n.State = updated
			v.Updated++
		default:
			n.State = waiting
		}
		n.Wave, nodes[name], v.Nodes = v.Number, n, append(v.Nodes, n)
	}
	return v
}

func describeWave(r *modulev1.Rollout, number uint32) string {
	switch p := r.GetProgress(); {
	case number < r.GetWave():
		return "done"
	case number > r.GetWave() || r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_PREFLIGHT:
		return waiting
	case r.GetState() == modulev1.RolloutState_ROLLOUT_STATE_PAUSED:
		return "paused"
	case p.GetSucceeded() > 0 && p.GetSucceeded()+p.GetFailed() >= p.GetWaveSize() && r.GetBakeTime().AsDuration() > 0:
		return "baking"
	}
	return "updating"
}
