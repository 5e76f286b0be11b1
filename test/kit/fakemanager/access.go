package fakemanager

import (
	"maps"
	"time"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// confirmInterval is how often HoldAccess decides again. It is far below any access lease.
const confirmInterval = 50 * time.Millisecond

// OnHold sets the function that decides the accesses of nodes: an error is a denial.
// Without one every access is allowed.
func (m *Manager) OnHold(fn func(*carrierv1.Access) error) {
	m.Change(func() { m.onHold = fn })
}

func (s *carrierService) HoldAccess(stream carriersvc.Carriers_HoldAccessServer) error {
	held := map[uint64]*carrierv1.Access{} // guarded by the manager's lock
	go func() {                            // ends with the stream
		for req, err := stream.Recv(); err == nil; req, err = stream.Recv() {
			s.m.read(func() {
				for _, id := range req.GetReleased() {
					delete(held, id)
				}
				maps.Copy(held, req.GetAdded())
			})
		}
	}()
	for {
		select {
		case <-time.After(confirmInterval):
		case <-stream.Context().Done():
			return nil
		}
		var accesses map[uint64]*carrierv1.Access
		var decide func(*carrierv1.Access) error
		s.m.read(func() { accesses, decide = maps.Clone(held), s.m.onHold })
		decisions := map[uint64]*carrierv1.AccessDecision{}
		for id, a := range accesses {
			decisions[id] = decideAccess(decide, a)
		}
		if err := stream.Send(&carrierv1.HoldAccessResponse{Decisions: decisions, Confirmed: true}); err != nil {
			return err
		}
	}
}

// decideAccess allows a, unless decide is set and returns an error.
func decideAccess(decide func(*carrierv1.Access) error, a *carrierv1.Access) *carrierv1.AccessDecision {
	if decide != nil {
		if e := errs.From(decide(a)); e != nil {
			return &carrierv1.AccessDecision{Denial: &carrierv1.Problem{Code: uint32(e.Code), Reason: e.Reason, Message: e.Message}}
		}
	}
	return &carrierv1.AccessDecision{Allowed: true}
}
