package modulepages

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/client/modview"
	"trivet/console"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// During a rollout, these states replace [modview.Running] for its nodes.
const updated, waiting = "updated", "waiting"

// stateOrder sorts the nodes that need attention first.
var stateOrder = []string{modview.Failed, modview.Absent, modview.Starting, modview.Stopping, modview.Pending, updated, modview.Running, waiting, modview.Skipped}

// getModule returns the module that the path names.
func getModule(r *console.Request) (*modulev1.Module, error) {
	res, err := modulesvc.NewModulesClient(r.Pool).Get(r.Context(), &modulev1.GetRequest{Name: r.PathValue("name")})
	return res.GetModule(), err
}

// A versionCache holds the bundle versions from the latest list of all modules, which is
// too large to request every second.
type versionCache struct {
	mu       sync.Mutex
	byDigest map[string]string // replaced, never modified
}

// get returns the bundles' versions by digest. It reloads the cache if one of digests is missing.
func (c *versionCache) get(r *console.Request, digests ...string) (map[string]string, error) {
	c.mu.Lock()
	versions := c.byDigest
	c.mu.Unlock()
	if !slices.ContainsFunc(digests, func(d string) bool { return d != "" && versions[d] == "" }) {
		return versions, nil
	}
	res, err := modulesvc.NewModulesClient(r.Pool).List(r.Context(), new(modulev1.ListRequest))
	if err != nil {
		return nil, err
	}
	versions = make(map[string]string)
	for _, b := range res.GetBundles() {
		versions[b.GetDigest()] = b.GetVersion()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.byDigest = versions
	return versions, nil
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

	versions map[string]string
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
	return cmp.Or(v.versions[digest], v.Shorten(digest))
}

// Label is like Version, but adds the digest if the page shows another bundle of that
// version, as it does after a change of parameters.
func (v *rolloutView) Label(digest string) string {
	version := v.versions[digest]
	for _, other := range []string{v.GetDigest(), v.GetPreviousDigest(), v.GetRollout().GetDigest()} {
		if version != "" && other != digest && v.versions[other] == version {
			return version + " (" + v.Shorten(digest) + ")"
		}
	}
	return v.Version(digest)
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
func (v *rolloutView) Author() string {
	if identity := v.GetRollout().GetCreatedBy(); identity != "" {
		return path.Base(identity)
	}
	return "the servers' configuration"
}

// Shorten abbreviates a digest, which tells builds of one version apart.
func (*rolloutView) Shorten(digest string) string {
	hex := strings.TrimPrefix(digest, "sha256:")
	return hex[:min(len(hex), 12)]
}

func (c *versionCache) loadRollout(r *console.Request) (any, error) {
	r.Title = r.PathValue("name")
	m, err := getModule(r)
	if err != nil {
		return nil, err
	}
	v := newRolloutView(m)
	v.versions, err = c.get(r, m.GetDigest(), m.GetPreviousDigest(), m.GetRollout().GetDigest())
	if err != nil {
		return nil, err
	}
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
	_, rollbackErr := modview.NewRollback(m)
	v := &rolloutView{
		Module: m, State: summary.State, RolloutState: modview.RolloutState(rollout), InProgress: modview.InProgress(rollout),
		CanRollBack: rollbackErr == nil, CanRetry: len(summary.NodesIn(modview.Failed)) > 0 && summary.State != "undeployed", Counts: make(map[string]int),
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
