package dns

import (
	"context"
	"errors"

	"trivet/proto/telepresence/manager"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

// A Router sends queries to agents connected to any server. Agents connected to
// this server use the embedded Broker.
type Router struct {
	*Broker
	// Self is this server's ID.
	Self string
	// Locate returns the IDs of the servers that hold streams of a session.
	Locate func(session string) []string
	// Client returns a client for a server ID.
	Client func(id string) (peersvc.PeerClient, error)
}

// Query sends q to an agent, through another server if necessary.
func (r Router) Query(ctx context.Context, agent string, q *manager.DNSRequest) (*manager.DNSResponse, error) {
	local, lastErr := r.Broker.Query(ctx, agent, q)
	if !errors.Is(lastErr, ErrNoStream) {
		return local, lastErr
	}
	for _, server := range r.Locate(agent) {
		if server == r.Self {
			continue
		}
		client, err := r.Client(server)
		if err != nil {
			lastErr = err
			continue
		}
		resp, err := client.QueryAgent(ctx, &peerv1.QueryAgentRequest{AgentSessionId: agent, Query: q})
		if err != nil {
			lastErr = err
		} else if resp.GetAnswered() {
			return resp.GetResponse(), nil
		}
	}
	return nil, lastErr
}
