package lease

import (
	"context"
	"maps"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/tick"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// sweepInterval is the precision with which leases expire.
const sweepInterval = time.Second

// Run applies the manager's decisions and expires leases until ctx is done. It opens
// its stream when the first access is held.
func (t *Table) Run(ctx context.Context) {
	t.restart()
	select {
	case <-t.wake:
	case <-ctx.Done():
		return
	}
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	wg.Go(func() { t.pool.RunStream(ctx, "access", t.serve) })
	for tick.Wait(ctx, sweepInterval) == nil {
		actor.Step(ctx, func() { t.sweep(t.pool.AccessLease()) })
	}
}

func (t *Table) serve(ctx context.Context, conn *serverpool.Conn) (err error) {
	defer panics.RecoverTo(&err)
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := carriersvc.NewCarriersClient(conn).HoldAccess(ctx)
	if err != nil {
		return err
	}
	t.restart()
	wg.Go(func() {
		defer panics.Recover(func(error) { cancel() })
		t.sendRequests(ctx, stream)
	})
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		actor.Step(ctx, func() { t.apply(resp) })
	}
}

// sendRequests sends the table's changes until ctx is done or the stream fails.
func (t *Table) sendRequests(ctx context.Context, stream carriersvc.Carriers_HoldAccessClient) {
	for {
		select {
		case <-t.wake:
		case <-ctx.Done():
			return
		}
		for req := t.nextRequest(); req != nil; req = t.nextRequest() {
			if stream.Send(req) != nil {
				return // Recv reports the cause
			}
		}
	}
}

// restart prepares for a stream, which begins without accesses.
func (t *Table) restart() {
	t.mu.Lock()
	defer t.unlock()
	t.added, t.released = maps.Clone(t.byID), nil
	for _, l := range t.byID {
		l.allowed = false
		t.signal()
	}
}

// nextRequest takes as many unsent changes as fit in a request. It returns nil if there are none.
func (t *Table) nextRequest() *carrierv1.HoldAccessRequest {
	t.mu.Lock()
	defer t.unlock()
	if len(t.added) == 0 && len(t.released) == 0 {
		return nil
	}
	// With all releases sent first, the server never holds more than the table does.
	req := &carrierv1.HoldAccessRequest{Released: t.released, Added: map[uint64]*carrierv1.Access{}}
	t.released = nil
	size := 0
	for id, l := range t.added {
		size += l.size
		if size > maxRequestBytes {
			break
		}
		req.Added[id] = l.access.toProto()
		delete(t.added, id)
	}
	return req
}

func (t *Table) apply(resp *carrierv1.HoldAccessResponse) {
	t.mu.Lock()
	defer t.unlock()
	for id, decision := range resp.GetDecisions() {
		l := t.byID[id]
		if l == nil {
			continue // released in the meantime
		}
		l.allowed = decision.GetAllowed()
		if l.allowed {
			l.view = decision.GetView()
			t.renew(l)
		} else if decision.GetDenial() != nil {
			t.deny(l, decision.GetDenial())
		}
	}
	if !resp.GetConfirmed() {
		return
	}
	for _, l := range t.byID {
		if l.allowed {
			t.renew(l)
		}
	}
}

func (t *Table) renew(l *lease) {
	l.renewed, l.denial, l.expired = time.Now(), nil, false
	for h := range l.holders {
		if h.watch != nil {
			t.setLost(h.watch, false)
		}
		if h.confirmed != nil {
			t.callbacks = append(t.callbacks, h.confirmed)
		}
	}
}

func (t *Table) deny(l *lease, p *carrierv1.Problem) {
	if l.denial != nil {
		return // each new stream repeats the denial, which must not prolong its retention
	}
	l.denial = &errs.Error{Code: codes.Code(p.GetCode()), Reason: p.GetReason(), Message: p.GetMessage(), Hint: p.GetHint()}
	l.view, l.lastUsed = nil, time.Now()
	t.logger.Debug("access ended", "user", l.access.Client, "connections", len(l.holders), "reason", p.GetReason())
	t.endHolders(l, l.denial)
}
