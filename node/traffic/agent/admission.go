//go:build linux

package agent

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"trivet/internal/fairshare"
	"trivet/internal/http/httpfilter"
	"trivet/node/lease"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// interceptMemory is what an intercept of one port takes in one pod, in bytes: its records in
	// the actor, the plans, the driver, the forwarder and the table of leases.
	interceptMemory = 5 << 10
	// portMemory is what each distinct port adds: an idle mover and the rules for probes.
	portMemory = 12 << 10
	// leaseMemory is what remains of an intercept while connections outlive their agent.
	leaseMemory = 2 << 10
	// podMemory is what a pod takes in the forwarder, apart from its containers.
	podMemory = 16 << 10
	// admitTime is how long one update may spend on new intercepts, which have filters to compile.
	admitTime = 100 * time.Millisecond
)

// Estimates of the CPU time for a plan. An actor makes no system calls, so it cannot measure it.
const (
	// listedWork is for each intercept, and plannedWork for each that is admitted.
	listedWork, plannedWork = 200 * time.Nanosecond, 3 * time.Microsecond
	// resolveWork is for one that has changed, and elementWork for each element of its lists and maps.
	resolveWork, elementWork = 5 * time.Microsecond, 200 * time.Nanosecond
	// filterByteWork is for a byte of a compiled filter, and invalidWork for one that does not compile.
	filterByteWork, invalidWork = 5 * time.Nanosecond, 5 * time.Millisecond
)

var (
	errNoRoom = refusal{
		"the intercepts of the namespace have used up its share of the node's memory",
		"end other intercepts, intercept fewer ports or a single pod, or raise the node's memory limit",
	}
	errNoRoomForPod = refusal{
		"the pods of the namespace have used up its share of the node's memory",
		"close connections to intercepted pods, or raise the node's memory limit",
	}
	errTooManyPorts = refusal{"too many ports of the pod are intercepted", "end other intercepts, or intercept fewer ports"}
)

// interceptState is the actor's record of an intercept that has been admitted.
type interceptState struct {
	*nodev1.Intercept
	// resolve remembers the result of resolveRule for Intercept, and compile that of its filter.
	resolve resolveFunc
	compile compileFunc
	// lease ends the intercept in an agent that gets no desired state.
	lease  *lease.Watch
	review reviewState
}

// A portID is a port as an intercept names it.
type portID struct {
	number         int32
	name, protocol string
}

func portOf(in *nodev1.Intercept) portID {
	return portID{in.GetPort(), in.GetPortName(), in.GetProtocol()}
}

// admissions holds the intercepts that a pod's namespace has paid for. The agent keeps nothing
// for the others, whose traffic goes to the application.
type admissions struct {
	cfg     *Config
	account *fairshare.Account
	// leaseChanged must not block.
	leaseChanged func()

	// listed is the argument of the last update.
	listed []*nodev1.Intercept
	states map[string]*interceptState // by ID
	ports  map[portID]int             // the number of states
	// shortage says why the last update admitted no more, or is nil.
	shortage error
}

func newAdmissions(cfg *Config, leaseChanged func()) *admissions {
	return &admissions{cfg: cfg, account: cfg.openAccount(), leaseChanged: leaseChanged, ports: map[portID]int{}}
}

// update drops the intercepts that are not listed, and admits new ones while there is room. It
// returns false if it ran out of time for that.
func (a *admissions) update(listed []*nodev1.Intercept) (complete bool) {
	old := a.states
	a.listed, a.states, a.shortage = listed, make(map[string]*interceptState, len(old)), nil
	for _, in := range listed {
		if s := old[in.GetId()]; s != nil && (s.Intercept == in || costsSame(s.Intercept, in)) {
			a.store(s, in)
			delete(old, in.GetId())
		}
	}
	for _, s := range old {
		a.drop(s)
	}
	a.cfg.planning.Charge(time.Duration(len(listed))*listedWork + time.Duration(len(a.states))*plannedWork)
	deadline := time.Now().Add(admitTime)
	for _, in := range listed {
		if a.states[in.GetId()] != nil || !isWanted(in) || a.refusalOf(in) != nil {
			continue
		}
		a.shortage = a.admit(in)
		if a.shortage == nil && time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// costsSame reports whether the payment and the lease for a also cover b.
func costsSame(a, b *nodev1.Intercept) bool {
	return a.GetCreateRevision() == b.GetCreateRevision() && portOf(a) == portOf(b) &&
		maps.Equal(a.GetHeaderFilters(), b.GetHeaderFilters()) && slices.Equal(a.GetPathFilters(), b.GetPathFilters())
}

// refusalOf returns why in, which is not admitted, cannot be. It returns nil if that is not known.
func (a *admissions) refusalOf(in *nodev1.Intercept) error {
	if len(a.ports) >= steal.MaxKeys && a.ports[portOf(in)] == 0 {
		return errTooManyPorts
	}
	return a.shortage
}

// costOf returns what in costs besides the intercepts that a.ports counts.
func (a *admissions) costOf(in *nodev1.Intercept) fairshare.Cost {
	if a.ports[portOf(in)] == 0 {
		return fairshare.Bytes(interceptMemory + portMemory)
	}
	return fairshare.Bytes(interceptMemory)
}

func (a *admissions) admit(in *nodev1.Intercept) error {
	// Intercepts never take the room that the namespace's traffic needs.
	cost := a.costOf(in)
	if !a.account.Take(cost, fairshare.Optional) {
		return errNoRoom
	}
	filter, filterErr := compileFilter(in, a.cfg.Forwarder.Resources(), a.cfg.Pod.Tenant())
	if filterErr != nil {
		a.cfg.planning.Charge(invalidWork)
	} else if filter != nil {
		a.cfg.planning.Charge(time.Duration(filter.Memory()) * filterByteWork)
	}
	if errors.Is(filterErr, errNoRoom) {
		a.account.Give(cost)
		return errNoRoom
	}
	watch, err := a.cfg.Leases.Watch(lease.Access{Intercept: in.GetId(), CreateRevision: in.GetCreateRevision(), Namespace: a.cfg.Pod.Namespace}, a.leaseChanged)
	if err != nil {
		a.account.Give(cost)
		return refusal{err.Error(), errNoRoom.hint}
	}
	a.ports[portOf(in)]++
	a.store(&interceptState{lease: watch, compile: func() (*httpfilter.Filter, error) { return filter, filterErr }}, in)
	return nil
}

func (a *admissions) store(s *interceptState, in *nodev1.Intercept) {
	if s.Intercept != in {
		elements := len(in.GetHeaderFilters()) + len(in.GetPathFilters()) + len(in.GetMetadata()) + len(in.GetPods())
		a.cfg.planning.Charge(resolveWork + time.Duration(elements)*elementWork)
		s.Intercept = in
		s.resolve = sync.OnceValues(func() (forward.Rule, error) { return resolveRule(a.cfg.Pod, in, s.compile) })
	}
	a.states[in.GetId()] = s
}

func (a *admissions) drop(s *interceptState) {
	s.lease.Release()
	port := portOf(s.Intercept)
	a.ports[port]--
	if a.ports[port] == 0 {
		delete(a.ports, port)
	}
	a.account.Give(a.costOf(s.Intercept))
}

// close drops all intercepts. a may be nil.
func (a *admissions) close() {
	if a != nil {
		a.update(nil)
	}
}
