//go:build linux

package agent

import (
	"sync"

	"trivet/node/lease"
	"trivet/node/traffic/forward"
	nodev1 "trivet/proto/trivet/node/v1"
)

// interceptState is the actor's record of an intercept.
type interceptState struct {
	*nodev1.Intercept
	// resolve remembers the result of resolveRule for Intercept, or says why lease is nil.
	resolve resolveFunc
	// lease ends the intercept in an agent that gets no desired state. It is nil while the
	// node's table of leases is full.
	lease  *lease.Watch
	review reviewState
}

// isLost reports whether the intercept's lease is denied or unconfirmed.
func (s *interceptState) isLost() bool { return s.lease != nil && s.lease.IsLost() }

// An interceptSet holds the records of a pod's intercepts, and their leases.
type interceptSet struct {
	cfg *Config
	// leaseChanged must not block.
	leaseChanged func()

	// states is in the order of the last update.
	states []*interceptState
	// lacksLease is set if some state has no lease, which another update may get.
	lacksLease bool
}

// update makes the records match listed. An intercept gets one once its traffic is wanted.
func (set *interceptSet) update(listed []*nodev1.Intercept) {
	type identity struct {
		id             string
		createRevision uint64
	}
	old := make(map[identity]*interceptState, len(set.states))
	for _, s := range set.states {
		old[identity{s.GetId(), s.GetCreateRevision()}] = s
	}
	set.states, set.lacksLease = nil, false
	for _, in := range listed {
		key := identity{in.GetId(), in.GetCreateRevision()}
		s := old[key]
		delete(old, key)
		if s == nil && !isWanted(in) {
			continue
		}
		if s == nil {
			s = new(interceptState)
		}
		set.refresh(s, in)
		set.states = append(set.states, s)
	}
	for _, s := range old {
		if s.lease != nil {
			s.lease.Release()
		}
	}
}

// refresh makes s describe in.
func (set *interceptSet) refresh(s *interceptState, in *nodev1.Intercept) {
	if s.Intercept == in && s.lease != nil {
		return
	}
	s.Intercept = in
	if s.lease == nil {
		access := lease.Access{Intercept: in.GetId(), CreateRevision: in.GetCreateRevision(), Namespace: set.cfg.Pod.Namespace}
		watch, err := set.cfg.Leases.Watch(access, set.leaseChanged)
		if err != nil {
			set.lacksLease = true
			s.resolve = func() (forward.Rule, error) { return forward.Rule{}, refusal{err.Error(), "end other intercepts"} }
			return
		}
		s.lease = watch
	}
	s.resolve = sync.OnceValues(func() (forward.Rule, error) { return resolveRule(set.cfg.Pod, in) })
}
