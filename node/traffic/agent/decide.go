//go:build linux

package agent

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/podapi"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Messages prescribed by the Telepresence contract.
const (
	noContainer     = "No match for container %q"
	conflictServed  = "Conflicts with the currently-served intercept %q"
	conflictWaiting = "Conflicts with the currently-waiting-to-be-served intercept %q"
)

// inputs is all that a plan depends on.
type inputs struct {
	pod     *workload.Pod
	phase   phase
	drained bool
	// known is set once the manager has listed the intercepts. Intercepts whose lease is lost are omitted.
	known      bool
	intercepts []*nodev1.Intercept
	// resolvers holds cached forms of resolveRule, by intercept ID. An entry may be missing.
	resolvers map[string]resolveFunc
	// present holds the client sessions that have a carrier to this process.
	present map[string]bool
	// activatedAt and disconnectedAt are as in agentActor.
	now, activatedAt, disconnectedAt time.Time
}

type resolveFunc func() (forward.Rule, error)

func (in *inputs) resolve(intercept *nodev1.Intercept) (forward.Rule, error) {
	if resolve := in.resolvers[intercept.GetId()]; resolve != nil {
		return resolve()
	}
	return resolveRule(in.pod, intercept)
}

// isLeaving reports whether the agent must give up its ports and its session.
func (in *inputs) isLeaving() bool {
	return in.phase == phaseWithdrawn || (in.drained && in.phase != phaseYielded)
}

// A mode says what a pod does with the new traffic of an intercept.
type mode uint8

const (
	// idle leaves the traffic alone. Established connections stay open.
	idle mode = iota
	// refused is like idle, but the manager is told why.
	refused
	// away keeps the route while the owner is unreachable. The application gets the
	// traffic, which is counted for the owner.
	away
	// serve sends the traffic to the owner.
	serve
)

// A route is the decision about one intercept.
type route struct {
	forward.Rule
	mode mode
	// waiting is set until some pod has accepted the intercept.
	waiting bool
	// named is set if the intercept names its container.
	named bool
	// reconnect is set if the callers of older connections may be asked to reconnect.
	reconnect bool
	// refusal is set in mode refused.
	refusal refusal
}

// isRouted reports whether r belongs in the forwarder's table.
func (r route) isRouted() bool { return r.mode == away || r.mode == serve }

// hasPort reports whether r takes any traffic.
func (r route) hasPort() bool { return r.Port.Number != 0 }

func (r route) equal(o route) bool {
	return r.Rule.Equal(o.Rule) && r.mode == o.mode && r.waiting == o.waiting && r.named == o.named && r.reconnect == o.reconnect &&
		r.refusal == o.refusal
}

// A plan is the state that the driver must establish. It is immutable once sent.
type plan struct {
	// version is assigned by the actor and counts from 1.
	version uint64
	phase   phase
	// leaving is set if no port may stay armed.
	leaving bool
	// known is unset if the ports must stay as they are, because routes means nothing yet.
	known bool
	// routes has an entry for each intercept that has not ended, by ID.
	routes map[string]route
	// handingOver is set while clients may still be moving from the previous process.
	handingOver bool
	// cutOff is set if containers must run, because the manager has been away for too long.
	cutOff bool
	// expires is the earliest deadline of an intercept, which may have passed, or zero.
	expires time.Time
}

// equal reports whether the driver would do the same for p and o.
func (p plan) equal(o plan) bool {
	return p.phase == o.phase && p.leaving == o.leaving && p.known == o.known && p.handingOver == o.handingOver && p.cutOff == o.cutOff &&
		maps.EqualFunc(p.routes, o.routes, route.equal)
}

// decide returns the plan that follows prev.
func decide(in inputs, prev plan) plan {
	p := plan{
		phase: in.phase, leaving: in.isLeaving(), known: in.known || in.isLeaving(), routes: map[string]route{},
		handingOver: in.phase == phaseStandby || in.now.Before(in.activatedAt.Add(handoverGrace)),
		cutOff:      !in.disconnectedAt.IsZero() && in.now.Sub(in.disconnectedAt) >= managerGrace,
	}
	claims := map[forward.Port][]*nodev1.Intercept{}
	for _, intercept := range in.intercepts {
		deadline, limited := deadlineOf(intercept)
		if limited && (p.expires.IsZero() || deadline.Before(p.expires)) {
			p.expires = deadline
		}
		if limited && !in.now.Before(deadline) {
			continue // the manager ends it too, but only while it has a quorum
		}
		id := intercept.GetId()
		r, claimed := decideRoute(in, intercept, prev.routes[id], p.handingOver)
		p.routes[id] = r
		if claimed && r.hasPort() && !r.SharesPort() {
			claims[r.Port] = append(claims[r.Port], intercept)
		}
	}
	for _, claimants := range claims {
		p.resolveConflict(claimants, prev)
	}
	return p
}

// listClaims returns the intercepts that take the messages of queue consumers under p. The
// application keeps the messages of a wiretap and of an owner who is away.
func listClaims(in inputs, p plan) (claims []podapi.Claim) {
	for _, intercept := range in.intercepts {
		r := p.routes[intercept.GetId()]
		// Without a port, only a replacement or a filter takes anything.
		takes := !r.Wiretap && (r.hasPort() || r.Replace || r.Filter != nil)
		if takes && r.mode == serve {
			claims = append(claims, podapi.Claim{
				Intercept: r.Intercept, Container: r.Container, Port: r.Port.Number, Filter: r.Filter, Metadata: intercept.GetMetadata(),
			})
		}
	}
	return claims
}

func deadlineOf(intercept *nodev1.Intercept) (_ time.Time, limited bool) {
	until := intercept.GetLeaseUntil()
	return time.Unix(0, until), until != 0
}

// isWanted reports whether the manager asks for the traffic of an intercept to be redirected.
func isWanted(intercept *nodev1.Intercept) bool {
	return intercept.GetState() == nodev1.Intercept_STATE_WAITING || intercept.GetState() == nodev1.Intercept_STATE_ACTIVE
}

// decideRoute returns the route that an intercept would have if it were the only intercept, and
// whether it claims its port.
func decideRoute(in inputs, intercept *nodev1.Intercept, prev route, handingOver bool) (_ route, claimed bool) {
	state := intercept.GetState()
	waiting := state == nodev1.Intercept_STATE_WAITING
	// Only a carrier can tell the owner which connections it missed, and a pod that was not routing
	// the traffic has nothing to keep.
	kept := state == nodev1.Intercept_STATE_OWNER_AWAY && intercept.GetGrpcTunnel() == nil && prev.isRouted()
	if in.phase > phaseActive || in.drained || (!isWanted(intercept) && !kept) {
		return route{mode: idle}, false
	}
	rule, err := in.resolve(intercept)
	if err != nil {
		return route{mode: refused, refusal: asRefusal(err)}, false
	}
	r := route{Rule: rule, waiting: waiting, named: intercept.GetContainer() != ""}
	// A Telepresence client has no such option. Its own agent ends the open connections of a port that it takes.
	r.reconnect = intercept.GetReconnect() || (rule.Transport == forward.GRPCTunnel && !rule.SharesPort())
	switch {
	case kept:
		r.mode = away
	case rule.Transport == forward.GRPCTunnel, in.present[rule.Client]:
		// The forwarder finds out by itself whether a tunnel can be opened.
		r.mode = serve
	case waiting && !prev.isRouted():
		// A new intercept must not become active before its client can be reached.
		r.mode = idle
	case handingOver:
		// The forwarder holds connections until the client arrives.
		r.mode = serve
	default:
		r.mode = away
	}
	return r, true
}

// resolveConflict leaves a port to one of the intercepts that claim all of it.
func (p plan) resolveConflict(claimants []*nodev1.Intercept, prev plan) {
	rank := func(intercept *nodev1.Intercept) int {
		switch state := intercept.GetState(); {
		case state == nodev1.Intercept_STATE_OWNER_AWAY:
			return 0 // the manager lets colleagues take over
		case prev.routes[intercept.GetId()].isRouted():
			return 3 // traffic stays where it is
		case state == nodev1.Intercept_STATE_ACTIVE:
			return 2 // agree with the pod that has accepted it
		}
		return 1
	}
	winner := slices.MaxFunc(claimants, func(a, b *nodev1.Intercept) int {
		// Every pod breaks a tie in favor of the lowest ID.
		return cmp.Or(rank(a)-rank(b), cmp.Compare(b.GetId(), a.GetId()))
	})
	conflict := conflictServed
	if winner.GetState() == nodev1.Intercept_STATE_WAITING {
		conflict = conflictWaiting
	}
	for _, claimant := range claimants {
		switch {
		case claimant == winner:
		case claimant.GetState() == nodev1.Intercept_STATE_OWNER_AWAY:
			p.routes[claimant.GetId()] = route{mode: idle}
		default:
			p.routes[claimant.GetId()] = route{mode: refused, refusal: refusef(conflict, winner.GetId())}
		}
	}
}
