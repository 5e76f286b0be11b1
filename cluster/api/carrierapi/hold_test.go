//go:build linux

package carrierapi

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"trivet/cluster/egress"
	"trivet/fsm"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// An emptyCore has a state that never changes.
type emptyCore struct {
	Core
	machine *fsm.Machine
}

func (c emptyCore) Root() *fsm.Root                      { return c.machine.Root() }
func (c emptyCore) WatchFrom(root *fsm.Root) *fsm.Cursor { return c.machine.WatchFrom(root) }

// A holdStream is a node's side of HoldAccess.
type holdStream struct {
	carriersvc.Carriers_HoldAccessServer
	ctx      context.Context
	requests chan *carrierv1.HoldAccessRequest
	decided  func(id uint64)
}

func (s holdStream) Context() context.Context { return s.ctx }

func (s holdStream) Recv() (*carrierv1.HoldAccessRequest, error) {
	select {
	case req := <-s.requests:
		return req, nil
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

func (s holdStream) Send(resp *carrierv1.HoldAccessResponse) error {
	for id := range resp.GetDecisions() {
		s.decided(id)
	}
	return nil
}

func TestSlowAccessesBuildNoBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const slowAccesses = 1000
		s := New(Config{
			Core: emptyCore{machine: fsm.New(fsm.Options{})}, HasLeader: func() bool { return true },
			Network: func() egress.Network { return egress.Network{} },
			RecheckClient: func(ctx context.Context, a *carrierv1.Access) error {
				if a.GetWorkload().GetNamespace() == "slow" {
					<-ctx.Done()
				}
				return nil
			},
		})
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		decided := false
		stream := holdStream{ctx: ctx, requests: make(chan *carrierv1.HoldAccessRequest, slowAccesses+1), decided: func(id uint64) {
			decided = decided || id == slowAccesses
		}}
		for id := range uint64(slowAccesses + 1) {
			access := &carrierv1.Access{SessionId: "s", Workload: &carrierv1.Workload{Namespace: "slow"}}
			if id == slowAccesses {
				access.Workload.Namespace = "shop"
			}
			stream.requests <- &carrierv1.HoldAccessRequest{Added: map[uint64]*carrierv1.Access{id: access}}
		}
		err := s.HoldAccess(stream)
		if !decided {
			t.Errorf("the other namespace had no decision when the stream ended with %v", err)
		}
	})
}
