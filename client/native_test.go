package client

import (
	"testing"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/fakemanager"
)

// TestNodeThatWasMissing from one list: its connections can go on with what the next one
// brings, and what nothing is left of is not kept.
func TestNodeThatWasMissing(t *testing.T) {
	t.Parallel()
	n := openSession(t, dialFake(t, fakemanager.New(t, 1), fast())).natives
	list := func(grant string) *carrierv1.GetRelayTicketsResponse {
		return &carrierv1.GetRelayTicketsResponse{Nodes: []*carrierv1.Peer{{Node: "a", Identity: "id", Grant: []byte(grant)}}}
	}
	n.use(list("first"))
	n.mu.Lock()
	first := n.nodes["a"]
	n.old = append(n.old, first) // as if a stream held it
	delete(n.nodes, "a")
	n.mu.Unlock()
	n.use(list("second"))
	if got := string(first.shown()); got != "second" {
		t.Errorf("connections from before would show %q", got)
	}
	n.use(new(carrierv1.GetRelayTicketsResponse))
	n.use(new(carrierv1.GetRelayTicketsResponse))
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.old)+len(n.nodes) != 0 {
		t.Errorf("%d nodes are kept", len(n.old)+len(n.nodes))
	}
}
