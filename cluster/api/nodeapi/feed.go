//go:build linux

package nodeapi

import (
	"cmp"
	"hash/maphash"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/settings"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// A feed computes the messages of one control stream. A change of an intercept costs time and
// bytes in proportion to that intercept, whatever else the node has.
type feed struct {
	node    string
	apiPort uint32
	// deltas is set if the node accepts messages that omit what it already has.
	deltas bool
	// last and intercepts, by ID, are what the node has. last is nil before the first message.
	last       *nodev1.DesiredState
	intercepts map[string]*sentIntercept

	// stale is set if anything may have changed since then. Otherwise only the intercepts whose
	// IDs are in changed may have.
	stale   bool
	changed map[string]bool
	// unacknowledged is set if even an equal state must be sent, for the node to acknowledge.
	unacknowledged bool
}

// A sentIntercept is small, because a server has one for each intercept and node.
type sentIntercept struct {
	hash uint64
	// message is nil if the node accepts deltas.
	message *nodev1.Intercept
}

var hashSeed = maphash.MakeSeed()

func newFeed(node string, apiPort uint16, deltas bool) *feed {
	return &feed{node: node, apiPort: uint32(apiPort), deltas: deltas, intercepts: map[string]*sentIntercept{}, stale: true, changed: map[string]bool{}}
}

// note records the changes that follow the state before.
func (f *feed) note(before *fsm.Root, batch fsm.Batch) {
	f.stale = f.stale || batch.Resync
	f.unacknowledged = f.unacknowledged || batch.Resync || deletesIntercept(batch.Events, f.node, before, batch.Root)
	for _, e := range batch.Events {
		switch {
		case f.stale:
			return
		case f.intercepts[e.Key] == nil && !affectsNode(batch.Root, e, f.node):
			// An intercept that the node has may have been created anew for another workload.
		case isSelfContained(batch.Root, e, f.node):
			f.changed[e.Key] = true
		default:
			f.stale = true
		}
	}
}

// isSelfContained reports whether e changes nothing for node but one intercept.
func isSelfContained(root *fsm.Root, e fsm.Event, node string) bool {
	row, ok := cmp.Or(e.New, e.Old).(*commandv1.InterceptRow)
	if !ok {
		return false
	}
	// Children have the lease of their parent.
	if old, ok := e.Old.(*commandv1.InterceptRow); ok && old.GetLeaseUntil() != row.GetLeaseUntil() {
		return false
	}
	// A replacement takes the agents from terminating pods.
	return !row.GetSpec().GetReplace() || !slices.ContainsFunc(fsm.PodsOn(root.WorkloadOf(row.GetSpec()), node), func(p *commandv1.Pod) bool {
		return p.GetPhase() == commandv1.PodPhase_POD_PHASE_TERMINATING
	})
}

// next returns the message that brings the node up to root, or nil if it needs none.
func (f *feed) next(root *fsm.Root) *nodev1.DesiredState {
	if !f.stale && !f.unacknowledged && len(f.changed) == 0 {
		return nil
	}
	prev, state := f.last, f.last
	if f.stale {
		state = describeNode(root, f.node, f.apiPort)
	}
	updated, ended := f.updateIntercepts(root)
	needed := f.unacknowledged || len(updated)+len(ended) > 0 || (f.stale && !proto.Equal(prev, state))
	f.last, f.stale, f.unacknowledged, f.changed = state, false, false, map[string]bool{}
	if !needed {
		return nil
	}
	meta := root.Meta()
	out := &nodev1.DesiredState{
		// Use the term of the last applied entry, not the current term, so that servers
		// with the same state produce the same fence.
		Fence:  &nodev1.Fence{ClusterId: meta.GetClusterId(), RestoreEpoch: meta.GetRestoreEpoch(), Term: root.Position().Term, Revision: root.Revision()},
		Agents: state.GetAgents(), LogLevel: state.GetLogLevel(), Drain: state.GetDrain(), ApiPort: state.GetApiPort(), Intercepts: updated,
	}
	if f.deltas && prev != nil {
		out.Delta = &nodev1.Delta{EndedIntercepts: ended}
		if prev == state || slices.EqualFunc(prev.GetAgents(), state.GetAgents(), func(a, b *nodev1.AgentAssignment) bool { return proto.Equal(a, b) }) {
			out.Agents, out.Delta.SameAgents = nil, true
		}
	}
	if !f.deltas {
		out.Intercepts = nil
		for _, sent := range f.intercepts {
			out.Intercepts = append(out.Intercepts, sent.message)
		}
	}
	slices.SortFunc(out.Intercepts, func(a, b *nodev1.Intercept) int { return strings.Compare(a.GetId(), b.GetId()) })
	return out
}

// describeNode returns the desired state of a node without its fence and its intercepts.
func describeNode(root *fsm.Root, node string, apiPort uint32) *nodev1.DesiredState {
	out := &nodev1.DesiredState{LogLevel: findLogLevel(root, settings.NodeLogLevel(node), settings.KeyLogLevel), ApiPort: apiPort}
	if row, _ := root.Node(node); row.GetDrain() != nil {
		out.Drain = &nodev1.Drain{Id: row.GetDrain().GetId(), Grace: row.GetDrain().GetGrace()}
	} else {
		out.Agents = listAssignments(root, node)
	}
	return out
}

// updateIntercepts brings f.intercepts up to root, and returns the differences. Even a drained
// node needs them, or it would end their connections before the grace period.
func (f *feed) updateIntercepts(root *fsm.Root) (updated []*nodev1.Intercept, ended []string) {
	var current []*nodev1.Intercept
	if f.stale {
		current = listIntercepts(root, f.node)
		for id := range f.intercepts {
			f.changed[id] = true
		}
	} else {
		byWorkload := map[*commandv1.WorkloadRow][]*commandv1.InterceptRow{}
		for id := range f.changed {
			if row, ok := root.Intercept(id); ok {
				w, _ := root.Workload(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload())
				byWorkload[w] = append(byWorkload[w], row)
			}
		}
		for w, rows := range byWorkload {
			current = appendIntercepts(current, root, f.node, w, slices.Values(rows))
		}
	}
	for _, in := range current {
		delete(f.changed, in.GetId())
		encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(in) // its text has been encoded before
		sent := &sentIntercept{hash: maphash.Bytes(hashSeed, encoded)}
		if old := f.intercepts[in.GetId()]; old != nil && old.hash == sent.hash {
			continue
		}
		if !f.deltas {
			sent.message = in
		}
		f.intercepts[in.GetId()] = sent
		updated = append(updated, in)
	}
	for id := range f.changed {
		if f.intercepts[id] != nil {
			delete(f.intercepts, id)
			ended = append(ended, id)
		}
	}
	return updated, ended
}
