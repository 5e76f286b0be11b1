//go:build linux

package carrierapi

import (
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/auth/tenant"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel/carrier"
)

const (
	// maxTenantBytes bounds the accesses of a tenant on all streams of a server, which keeps them
	// and checks them every second. It is twice what one node allows.
	maxTenantBytes = 16 << 20
	// guaranteedBytes is what a tenant may have on each stream regardless, because any node can
	// claim accesses in its name.
	guaranteedBytes = 64 << 10
)

var errTooManyHeld = errs.New(codes.PermissionDenied, "POD_ACCESS_REVOKED", "too many logins, workloads and destinations are in use at once").
	WithHint("close some connections, and try again in two minutes")

// A heldBudget counts the bytes of each tenant's accesses on a server. The zero value is ready to use.
type heldBudget struct {
	mu       sync.Mutex
	byTenant tally // guarded by mu
}

// A tally holds a sum for each key, but no zeros.
type tally map[string]int

func (t *tally) add(key string, n int) (sum int) {
	if *t == nil {
		*t = tally{}
	}
	sum = (*t)[key] + n
	if sum == 0 {
		delete(*t, key)
	} else {
		(*t)[key] = sum
	}
	return sum
}

func (b *heldBudget) add(owner string, n int) (sum int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.byTenant.add(owner, n)
}

func ownerOf(a *carrierv1.Access) string {
	switch {
	case a.GetIntercept() != "":
		return "intercepts in " + a.GetWorkload().GetNamespace()
	case a.GetSessionId() != "":
		return "session " + a.GetSessionId()
	}
	return tenant.Of(a.GetClient())
}

// heldAccesses is the state of a HoldAccess stream. Requests are applied as they arrive, so that
// however many come during a slow check, one further check covers them all.
type heldAccesses struct {
	// wake is signaled when there are new accesses.
	wake   chan struct{}
	budget *heldBudget

	mu          sync.Mutex // guards the maps, but not the accesses in them
	byID        map[uint64]*heldAccess
	byIntercept map[string]*heldAccess
	added       map[uint64]*heldAccess // since the last takeAdded
	byTenant    tally                  // the stream's part of budget
	bytes       int
}

func newHeldAccesses(budget *heldBudget) *heldAccesses {
	return &heldAccesses{
		wake: make(chan struct{}, 1), budget: budget,
		byID: map[uint64]*heldAccess{}, byIntercept: map[string]*heldAccess{}, added: map[uint64]*heldAccess{},
	}
}

// receive applies the requests of stream until one fails, and then returns their part of the budget.
func (set *heldAccesses) receive(stream carriersvc.Carriers_HoldAccessServer) error {
	defer func() {
		set.mu.Lock()
		defer set.mu.Unlock()
		for owner, n := range set.byTenant {
			set.budget.add(owner, -n)
		}
	}()
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := set.apply(req); err != nil {
			return err
		}
	}
}

func (set *heldAccesses) apply(req *carrierv1.HoldAccessRequest) error {
	set.mu.Lock()
	defer set.mu.Unlock()
	for _, id := range slices.AppendSeq(req.GetReleased(), maps.Keys(req.GetAdded())) {
		if h := set.byID[id]; h != nil {
			set.removeLocked(h)
		}
	}
	for id, a := range req.GetAdded() {
		h := &heldAccess{id: id, access: a}
		if !set.chargeLocked(a, carrier.AccessSize(a)) {
			set.chargeLocked(a, -carrier.AccessSize(a))
			h = &heldAccess{id: id, err: errTooManyHeld}
		}
		set.bytes += carrier.AccessSize(h.access)
		if set.bytes > carrier.MaxHeldBytes {
			return errs.New(codes.ResourceExhausted, "TOO_LARGE", "the accesses of a stream may take at most %d bytes", carrier.MaxHeldBytes)
		}
		set.byID[id], set.added[id] = h, h
		if h.access.GetIntercept() != "" {
			set.byIntercept[a.GetIntercept()] = h
		}
	}
	if len(req.GetAdded()) > 0 {
		select {
		case set.wake <- struct{}{}:
		default: // already pending
		}
	}
	return nil
}

// chargeLocked adds n bytes for the owner of a, and reports whether it is within its limits.
func (set *heldAccesses) chargeLocked(a *carrierv1.Access, n int) bool {
	owner := ownerOf(a)
	here, everywhere := set.byTenant.add(owner, n), set.budget.add(owner, n)
	return here <= guaranteedBytes || everywhere <= maxTenantBytes
}

func (set *heldAccesses) removeLocked(h *heldAccess) {
	size := carrier.AccessSize(h.access)
	set.bytes -= size
	delete(set.byID, h.id)
	delete(set.added, h.id)
	if !h.isRefused() {
		set.chargeLocked(h.access, -size)
	}
	// A later intercept with the same ID may have taken the place.
	if id := h.access.GetIntercept(); set.byIntercept[id] == h {
		delete(set.byIntercept, id)
	}
}

func (set *heldAccesses) isEmpty() bool {
	set.mu.Lock()
	defer set.mu.Unlock()
	return len(set.byID) == 0
}

func (set *heldAccesses) all() []*heldAccess {
	set.mu.Lock()
	defer set.mu.Unlock()
	return slices.Collect(maps.Values(set.byID))
}

// takeAdded returns the accesses that have been added since its last call, and forgets those
// that were refused. The node asks again with its next lease or stream.
func (set *heldAccesses) takeAdded() []*heldAccess {
	set.mu.Lock()
	defer set.mu.Unlock()
	added := slices.Collect(maps.Values(set.added))
	clear(set.added)
	for _, h := range added {
		if h.isRefused() {
			set.removeLocked(h)
		}
	}
	return added
}

// findEnded returns the accesses to the intercepts that events delete or revoke. Any tenant can
// cause such events, so they must not start a round for all.
func (set *heldAccesses) findEnded(events []fsm.Event) (ended []*heldAccess) {
	set.mu.Lock()
	defer set.mu.Unlock()
	for _, e := range events {
		row, _ := e.New.(*commandv1.InterceptRow)
		hasEnded := e.Table == fsm.TableIntercepts && (row == nil || row.GetRevoked())
		if h := set.byIntercept[e.Key]; hasEnded && h != nil && !slices.Contains(ended, h) {
			ended = append(ended, h)
		}
	}
	return ended
}
