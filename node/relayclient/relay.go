package relayclient

import (
	"context"
	"sync"

	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// A relay holds the unused tickets for one server.
type relay struct {
	address string
	cancel  context.CancelFunc // closes the idle connections

	mu       sync.Mutex
	tickets  []*carrierv1.RelayTicket
	refilled chan struct{} // closed and replaced by setTickets
}

// setTickets discards the old tickets, which would expire sooner.
func (r *relay) setTickets(tickets []*carrierv1.RelayTicket) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tickets = tickets
	close(r.refilled)
	r.refilled = make(chan struct{})
}

// takeTicket removes and returns a ticket, waiting for one if necessary. It calls
// requestRefill if fewer than lowWater remain.
func (r *relay) takeTicket(ctx context.Context, lowWater int, requestRefill func()) ([]byte, error) {
	for {
		var taken *carrierv1.RelayTicket
		r.mu.Lock()
		if len(r.tickets) > 0 {
			taken, r.tickets = r.tickets[0], r.tickets[1:]
		}
		remaining, refilled := len(r.tickets), r.refilled
		r.mu.Unlock()
		if remaining < lowWater {
			requestRefill()
		}
		if taken != nil {
			return taken.GetTicket(), nil
		}
		select {
		case <-refilled:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
