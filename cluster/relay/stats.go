package relay

import "sync/atomic"

// refusal is why somebody was refused, for the count.
type refusal int

const (
	refusedPreamble refusal = iota
	refusedTicket
	refusedReplay
	refusedNobody
	refusedOffers
	refusedIdentity
	refusedCrowded
	refusedLeaving
	refusals
)

// refusalNames are the values of the metric's label.
var refusalNames = [refusals]string{
	refusedPreamble: "preamble", refusedTicket: "ticket", refusedReplay: "replay", refusedNobody: "nobody",
	refusedOffers: "offers", refusedIdentity: "identity", refusedCrowded: "crowded", refusedLeaving: "leaving",
}

type counters struct {
	here, hops       atomic.Uint64
	toClient, toNode atomic.Uint64
	offers           atomic.Int64
	refused          [refusals]atomic.Uint64
}

// Stats is what a relay has done.
type Stats struct {
	// Open streams now, and all that were joined; Hops of them went to another
	// server for their node.
	Open, Total, Hops uint64
	// Offers is how many connections of nodes wait.
	Offers uint64
	// ToClient and ToNode are bytes.
	ToClient, ToNode uint64
	// Refused by reason; all reasons are there.
	Refused map[string]uint64
}

// Stats returns the counters.
func (r *Relay) Stats() Stats {
	r.mu.Lock()
	open := len(r.streams)
	r.mu.Unlock()
	hops := r.count.hops.Load()
	out := Stats{
		Open: uint64(open), Total: r.count.here.Load() + hops, Hops: hops, Offers: uint64(r.count.offers.Load()),
		ToClient: r.count.toClient.Load(), ToNode: r.count.toNode.Load(), Refused: make(map[string]uint64, refusals),
	}
	for i, name := range refusalNames {
		out.Refused[name] = r.count.refused[i].Load()
	}
	return out
}
