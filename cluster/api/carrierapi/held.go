//go:build linux

package carrierapi

import (
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel/carrier"
)

// heldAccesses is the state of a HoldAccess stream. Requests are applied as they arrive, so that
// however many come during a slow check, one further check covers them all.
type heldAccesses struct {
	// wake is signaled when there are new accesses.
	wake chan struct{}

	mu    sync.Mutex // guards the maps, but not the accesses in them
	byID  map[uint64]*heldAccess
	added map[uint64]*heldAccess // since the last takeAdded
	bytes int
}

func newHeldAccesses() *heldAccesses {
	return &heldAccesses{wake: make(chan struct{}, 1), byID: map[uint64]*heldAccess{}, added: map[uint64]*heldAccess{}}
}

// receive applies the requests of stream until one fails.
func (set *heldAccesses) receive(stream carriersvc.Carriers_HoldAccessServer) error {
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
			set.bytes -= carrier.AccessSize(h.access)
			delete(set.byID, id)
			delete(set.added, id)
		}
	}
	for id, a := range req.GetAdded() {
		h := &heldAccess{id: id, access: a}
		set.bytes += carrier.AccessSize(h.access)
		if set.bytes > carrier.MaxHeldBytes {
			return errs.New(codes.ResourceExhausted, "TOO_LARGE",
				"the accesses of a stream may take at most %d bytes", carrier.MaxHeldBytes)
		}
		set.byID[id], set.added[id] = h, h
	}
	if len(req.GetAdded()) > 0 {
		select {
		case set.wake <- struct{}{}:
		default: // already pending
		}
	}
	return nil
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

// takeAdded returns the accesses that have been added since its last call.
func (set *heldAccesses) takeAdded() []*heldAccess {
	set.mu.Lock()
	defer set.mu.Unlock()
	added := slices.Collect(maps.Values(set.added))
	clear(set.added)
	return added
}

// findEnded returns the accesses to the intercepts that events delete or revoke. Such events are
// frequent, so they must not start a round for all.
func (set *heldAccesses) findEnded(events []fsm.Event) []*heldAccess {
	ended := make(map[string]bool)
	for _, e := range events {
		row, _ := e.New.(*commandv1.InterceptRow)
		if e.Table == fsm.TableIntercepts && (row == nil || row.GetRevoked()) {
			ended[e.Key] = true
		}
	}
	if len(ended) == 0 {
		return nil
	}
	return slices.DeleteFunc(set.all(), func(h *heldAccess) bool { return !ended[h.access.GetIntercept()] })
}
